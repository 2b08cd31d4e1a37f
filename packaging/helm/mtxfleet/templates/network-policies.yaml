{{- if (.Values.networkPolicy).enabled }}
{{- $name := include "mtxfleet.name" . }}
{{- $values := .Values.networkPolicy }}
{{- if and .Values.webrtc.enabled (not $values.trusted) }}
{{- fail "a NetworkPolicy cannot select the host-network pods of webrtc.enabled; add the Kubernetes nodes' ipBlock to networkPolicy.trusted" }}
{{- end }}
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-internal
  {{- include "mtxfleet.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "mtxfleet.selector" . | nindent 6 }}
    matchExpressions:
      - {key: app.kubernetes.io/component, operator: In, values: [ingestion, distribution, balancer]}
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels: {{- include "mtxfleet.selector" . | nindent 14 }}
        {{- with $values.trusted }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-clients
  {{- include "mtxfleet.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels: {{- include "mtxfleet.componentSelector" (dict "root" . "component" "balancer") | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        {{- range include "mtxfleet.clientPorts" . | fromYamlArray }}
        - port: {{ .port }}
        {{- end }}
      {{- with $values.clients }}
      from: {{- toYaml . | nindent 8 }}
      {{- end }}
{{- end }}
