{{- $name := include "mtxfleet.name" . }}
{{- if not .Values.settings.existingSecret }}
---
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-settings
  {{- include "mtxfleet.metadata" . | nindent 2 }}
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
  {{- include "mtxfleet.metadata" . | nindent 2 }}
  {{- if .Values.keepSecrets }}
  annotations:
    helm.sh/resource-policy: keep
  {{- end }}
