{{- if not .Values.operatorSha256 }}
{{- $name := print (include "tallykeep.name" .) "-operator" }}
{{- $kept := lookup "v1" "Secret" .Release.Namespace $name | dig "data" "token" "" | b64dec | trim }}
{{- $token := $kept | default (print "tk_operator_" (randBytes 32 | sha256sum)) }}
# The operator's token. Nodes get only its hash.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  {{- include "tallykeep.metadata" . | nindent 2 }}
  annotations:
    # The volumes outlive the release too.
    helm.sh/resource-policy: keep
data:
  token: {{ b64enc $token }}
  operator_sha256: {{ sha256sum $token | list | toJson | b64enc }}
{{- end }}
