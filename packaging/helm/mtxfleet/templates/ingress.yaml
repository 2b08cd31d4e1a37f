{{- if (.Values.ingress).enabled }}
{{- $name := include "mtxfleet.name" . }}
{{- $values := .Values.ingress }}
{{- if not (or $values.hosts $values.whepHosts) }}{{ fail "ingress.enabled needs ingress.hosts or ingress.whepHosts" }}{{ end }}
{{- if and $values.hosts (not .Values.hls.enabled) }}{{ fail "ingress.hosts needs hls.enabled" }}{{ end }}
{{- if and $values.whepHosts (not .Values.webrtc.enabled) }}{{ fail "ingress.whepHosts needs webrtc.enabled" }}{{ end }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}
  {{- include "mtxfleet.metadata" . | nindent 2 }}
  {{- with $values.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with $values.ingressClassName }}
  ingressClassName: {{ . | quote }}
  {{- end }}
  {{- with $values.tls }}
  tls: {{- toYaml . | nindent 4 }}
  {{- end }}
  rules:
    {{- range $port, $hosts := dict "hls" $values.hosts "whep" $values.whepHosts }}
    {{- range $hosts }}
    - host: {{ . | quote }}
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: {{ $name }}
                port: {name: {{ $port }}}
    {{- end }}
    {{- end }}
{{- end }}
