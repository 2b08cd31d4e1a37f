{{- if include "mtxfleet.startsRedis" . }}
{{- $name := include "mtxfleet.name" . }}
# The fleet rebuilds everything that it keeps in Redis, so one replica without a disk is enough.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-redis
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "mtxfleet.labels" . | nindent 4 }}
    app.kubernetes.io/component: redis
spec:
  replicas: 1
  # Two instances behind one Service would grant two leases.
  strategy: {type: Recreate}
  selector:
    matchLabels:
      {{- include "mtxfleet.selector" . | nindent 6 }}
      app.kubernetes.io/component: redis
  template:
    {{- $pod := dict "root" . "component" "redis" "values" .Values.redis }}
    metadata:
      labels:
        {{- include "mtxfleet.podLabels" $pod | nindent 8 }}
    spec:
      {{- include "mtxfleet.podSpec" $pod | nindent 6 }}
      containers:
        - name: redis
          image: {{ .Values.redis.image | quote }}
          imagePullPolicy: IfNotPresent
          command: [redis-server, --save, "", --protected-mode, "no", --maxmemory, 128mb]
          {{- include "mtxfleet.containerSecurity" (list $ 998) | nindent 10 }}
          resources: {{- toYaml .Values.redis.resources | nindent 12 }}
          ports:
            - {name: redis, containerPort: 6379}
          readinessProbe:
            tcpSocket: {port: redis}
            periodSeconds: 2
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-redis
  {{- include "mtxfleet.metadata" . | nindent 2 }}
spec:
  selector:
    {{- include "mtxfleet.selector" . | nindent 4 }}
    app.kubernetes.io/component: redis
  ports:
    - {name: redis, port: 6379}
{{- /* A policy cannot select pods on the host network. */}}
{{- if not .Values.webrtc.enabled }}
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ $name }}-redis
  {{- include "mtxfleet.metadata" . | nindent 2 }}
spec:
  podSelector:
    matchLabels:
      {{- include "mtxfleet.selector" . | nindent 6 }}
      app.kubernetes.io/component: redis
  ingress:
    - from:
        - podSelector:
            matchLabels:
              {{- include "mtxfleet.selector" . | nindent 14 }}
              mtxfleet.io/node: "true"
{{- end }}
{{- end }}
