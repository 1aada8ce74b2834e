{{- if not .Values.secret.existing }}
{{- $name := include "tenfour.name" . }}
{{- $known := get (lookup "v1" "Secret" .Release.Namespace $name) "data" | default dict }}
{{- $volume := printf "data-%s-meta-1" $name }}
{{- if and (not $known) (lookup "v1" "PersistentVolumeClaim" .Release.Namespace $volume) }}
{{- fail (printf "there are volumes of %s, but not the secret with their keys: put it back from your copy, or name it in secret.existing as at the install" $name) }}
{{- end }}
{{- $credentials := printf "access_key = \"root\"\nsecret_key = \"%s\"\n" (randAlphaNum 40) }}
# Without these keys nobody can read what is stored: keep a copy somewhere else. It stays when the release is removed, and cannot be changed by a slip.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels: {{- include "tenfour.labels" (list . "cluster") | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
    {{- if include "tenfour.acceptsAnyRegion" . }}
    tenfour/any-region: "true"
    {{- end }}
type: Opaque
immutable: true
data:
  cluster-id: {{ get $known "cluster-id" | default (randAlphaNum 64 | sha256sum | trunc 32 | b64enc) }}
  cluster.key: {{ get $known "cluster.key" | default (randAlphaNum 64 | sha256sum | b64enc) }}
  master.key: {{ get $known "master.key" | default (randAlphaNum 64 | sha256sum | b64enc) }}
  credentials: {{ get $known "credentials" | default ($credentials | b64enc) }}
{{- end }}
