{{- if .Values.podDisruptionBudget.enabled }}
{{- range $component := list "ingestion" "distribution" "balancer" }}
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "mtxfleet.name" $ }}-{{ $component }}
  {{- include "mtxfleet.metadata" $ | nindent 2 }}
spec:
  maxUnavailable: 1
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      {{- include "mtxfleet.selector" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $component }}
{{- end }}
{{- end }}
