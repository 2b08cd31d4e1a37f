{{- $name := include "mtxfleet.name" . }}
{{- $values := .Values.service }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  {{- include "mtxfleet.metadata" . | nindent 2 }}
  {{- with .Values.service.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  type: {{ $values.type }}
  {{- range $key, $value := omit $values "type" "annotations" "ports" "nodePorts" }}
  {{- with $value }}
  {{ $key }}: {{ toJson . }}
  {{- end }}
  {{- end }}
  selector:
    {{- include "mtxfleet.selector" . | nindent 4 }}
    app.kubernetes.io/component: balancer
  ports:
    {{- range include "mtxfleet.clientPorts" . | fromYamlArray }}
    - name: {{ kebabcase .key }}
      port: {{ get $values.ports .key | default .port }}
      targetPort: {{ .port }}
      {{- with get ($values.nodePorts | default dict) .key }}
      nodePort: {{ . }}
      {{- end }}
    {{- end }}
---
# The agents' HTTP API, for balancers, workers and the status page.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-agents
  {{- include "mtxfleet.metadata" . | nindent 2 }}
spec:
  selector:
    {{- include "mtxfleet.selector" . | nindent 4 }}
    mtxfleet.io/node: "true"
  ports:
    - {name: http, port: 8780}
---
# Gossip seeds. A pod becomes ready only after it has joined, so this Service also lists pods that are not ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-gossip
  {{- include "mtxfleet.metadata" . | nindent 2 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "mtxfleet.selector" . | nindent 4 }}
    mtxfleet.io/node: "true"
  ports:
    - {name: gossip, port: 7946, protocol: UDP}
