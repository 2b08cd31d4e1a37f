{{- $values := .Values.ingestion.persistence | default dict }}
{{- if and $values.enabled (not $values.existingClaim) }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ include "mtxfleet.name" . }}-recordings
  {{- include "mtxfleet.metadata" . | nindent 2 }}
  # Neither an uninstall nor a rollback to a revision without the claim may delete recordings.
  annotations:
    helm.sh/resource-policy: keep
    argocd.argoproj.io/sync-options: Prune=false,Delete=false
spec:
  accessModes: {{ $values.accessModes | default (list "ReadWriteMany") | toJson }}
  {{- with $values.storageClassName }}
  storageClassName: {{ . | quote }}
  {{- end }}
  resources:
    requests:
      storage: {{ $values.size | default "100Gi" }}
{{- end }}
