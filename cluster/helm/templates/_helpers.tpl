{{/* The name of the release's objects. That of a StatefulSet has at most 52 characters. */}}
{{- define "tallykeep.name" -}}
{{- $name := contains "tallykeep" .Release.Name | ternary .Release.Name (print .Release.Name "-tallykeep") -}}
{{- $name | trunc 52 | trimSuffix "-" -}}
{{- end }}

{{- define "tallykeep.selector" -}}
app.kubernetes.io/name: tallykeep
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end }}

{{/* The namespace and the labels of an object. */}}
{{- define "tallykeep.metadata" -}}
namespace: {{ .Release.Namespace | quote }}
labels:
  {{- include "tallykeep.selector" . | nindent 2 }}
  app.kubernetes.io/managed-by: {{ .Release.Service }}
  {{- /* Flux appends `+DIGEST` to the version. A label has no `+`, and at most 63 characters. */}}
  helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" | trunc 63 | trimAll "-_." }}
{{- end }}

{{/* The host names of the nodes, in the order of their ids, as a YAML list. */}}
{{- define "tallykeep.hosts" -}}
{{- $name := include "tallykeep.name" . -}}
{{- range until (int .Values.replicas) }}
- {{ $name }}-{{ add1 . }}.{{ $.Release.Namespace }}.svc
{{- end }}
{{- end }}

{{/* A value as inline TOML, without nulls. Helm reads all numbers as floats, and its toToml would write 100 as 100.0. */}}
{{- define "tallykeep.toml" -}}
  {{- $items := list -}}
  {{- if kindIs "map" . -}}
    {{- range $key, $value := . -}}
      {{- if not (kindIs "invalid" $value) -}}
        {{- $items = append $items (printf "%s = %s" $key (include "tallykeep.toml" $value)) -}}
      {{- end -}}
    {{- end -}}
    { {{ join ", " $items }} }
  {{- else if kindIs "slice" . -}}
    {{- range . -}}
      {{- $items = append $items (include "tallykeep.toml" .) -}}
    {{- end -}}
    [{{ join ", " $items }}]
  {{- else -}}
    {{- toJson . -}}
  {{- end -}}
{{- end }}

{{/* The configuration file of all pods. Their environment adds the id, and what depends on it. */}}
{{- define "tallykeep.config" -}}
  {{- $name := include "tallykeep.name" . -}}
  {{- $settings := deepCopy (.Values.settings | default dict) -}}

  {{- $nodes := list -}}
  {{- range $index, $host := include "tallykeep.hosts" . | fromYamlArray -}}
    {{- $nodes = append $nodes (dict "id" (add1 $index) "http" (print $host ":7001") "peer" (print $host ":7101")) -}}
  {{- end -}}

  {{- /* The names in the nodes' certificates. */ -}}
  {{- $service := printf "%s.%s" $name .Release.Namespace -}}
  {{- $hosts := list $name $service (print $service ".svc") (print $service ".svc." .Values.clusterDomain) -}}
  {{- $_ := set $settings "allowed_hosts" (concat $hosts ($settings.allowed_hosts | default list) | uniq) -}}

  {{- /* The data has its own folder, because a restore needs an empty one, and a volume may have lost+found. */ -}}
  {{- $own := dict "cluster" .Values.cluster "nodes" $nodes "data" "/var/lib/tallykeep/data" -}}
  {{- /* These addresses serve IPv4 too. */ -}}
  {{- $own = merge $own (dict "http_listen" "[::]:7001" "peer_listen" "[::]:7101") -}}
  {{- if .Values.tls.caSecret -}}
    {{- $ca := dict "certificate" "/etc/tallykeep-tls/ca.crt" "key" "/etc/tallykeep-tls/ca.key" -}}
    {{- $_ := set $own "tls" (dict "ca" $ca) -}}
  {{- end -}}
  {{- with .Values.operatorSha256 -}}
    {{- $_ := set $own "auth" (dict "operator_sha256" .) -}}
  {{- end -}}

  {{- range $key, $value := merge $own $settings -}}
    {{- if not (kindIs "invalid" $value) -}}
      {{- printf "%s = %s\n" $key (include "tallykeep.toml" $value) -}}
    {{- end -}}
  {{- end -}}
{{- end }}
