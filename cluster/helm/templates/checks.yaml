{{- /* What values.schema.json cannot check, or not with a clear message. */ -}}

{{- $_ := required "set cluster to the name that `tallykeep certs init --cluster` got" .Values.cluster }}
{{- $_ = required "set image.repository: see docs/operations/kubernetes.md#install" .Values.image.repository }}
{{- if eq (empty .Values.tls.caSecret) (empty .Values.tls.certificatesSecret) }}
  {{- fail "set either tls.caSecret or tls.certificatesSecret: see docs/operations/kubernetes.md#install" }}
{{- end }}

{{- /* The members are in the Raft log, so on the volumes, which may be those of an uninstalled release. */ -}}
{{- range $id := list 1 2 3 }}
  {{- $claim := printf "data-%s-%d" (include "tallykeep.name" $) $id }}
  {{- $found := lookup "v1" "PersistentVolumeClaim" $.Release.Namespace $claim }}
  {{- range $key := list "cluster" "replicas" }}
    {{- $wanted := get $.Values $key | toString }}
    {{- $stored := dig "metadata" "annotations" (print "tallykeep/" $key) $wanted $found }}
    {{- if ne $stored $wanted }}
      {{- $problem := printf "%s cannot change from %s to %s, because the volume %s has the cluster's name and members" $key $stored $wanted $claim }}
      {{- fail (print $problem ". Restore a backup to new volumes instead: see docs/operations/kubernetes.md#restore") }}
    {{- end }}
  {{- end }}
{{- end }}
