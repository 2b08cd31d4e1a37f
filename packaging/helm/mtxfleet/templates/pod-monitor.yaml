{{- if .Values.podMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: {{ include "mtxfleet.name" . }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "mtxfleet.labels" . | nindent 4 }}
    {{- with .Values.podMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  selector:
    matchLabels: {{- include "mtxfleet.selector" . | nindent 6 }}
  podMetricsEndpoints:
    # The agents and the balancers.
    {{- range $port := list "http" "metrics" }}
    - port: {{ $port }}
      interval: {{ $.Values.podMonitor.interval }}
    {{- end }}
{{- end }}
