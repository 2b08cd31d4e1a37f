{{- $name := include "mtxfleet.name" . }}
{{- if not .Values.existingSecret }}
{{- $existing := (lookup "v1" "Secret" .Release.Namespace (include "mtxfleet.credentials" .)).data | default dict }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "mtxfleet.credentials" . }}
  labels: {{- include "mtxfleet.labels" . | nindent 4 }}
  {{- if .Values.keepSecrets }}
  annotations:
    helm.sh/resource-policy: keep
  {{- end }}
data:
  {{- range $key := list "cluster.key" "http.token" "worker.token" }}
  {{ $key }}: {{ get $existing $key | default (randBytes 32 | sha256sum | b64enc) }}
  {{- end }}
  {{- range $key := list "camera.password" "viewer.password" }}
  {{ $key }}: {{ get $existing $key | default (randAlphaNum 24 | b64enc) }}
  {{- end }}
{{- end }}
{{- if not .Values.settings.existingSecret }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-settings
  labels: {{- include "mtxfleet.labels" . | nindent 4 }}
data:
  settings.toml: {{ include "mtxfleet.settingsToml" . | b64enc }}
{{- end }}
---
# The agents store the settings that were made with the command line here. The chart creates the Secret because a Role
# cannot limit `create` to one name. It sets no data, so upgrades and rollbacks leave the contents alone.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-state
  labels: {{- include "mtxfleet.labels" . | nindent 4 }}
  {{- if .Values.keepSecrets }}
  annotations:
    helm.sh/resource-policy: keep
  {{- end }}
