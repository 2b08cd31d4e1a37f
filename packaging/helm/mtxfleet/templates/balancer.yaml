{{- $name := include "mtxfleet.name" . }}
{{- $values := .Values.balancer }}
# Nothing in this pod template depends on the nodes' configuration, so an upgrade of the nodes leaves these pods running.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-balancer
  labels:
    {{- include "mtxfleet.labels" . | nindent 4 }}
    app.kubernetes.io/component: balancer
  annotations:
    mtxfleet.io/replicas: {{ toJson $values.replicas | quote }}
spec:
  {{- include "mtxfleet.replicas" (dict "root" . "component" "balancer" "autoscaled" false) | nindent 2 }}
  minReadySeconds: 5
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels:
      {{- include "mtxfleet.selector" . | nindent 6 }}
      app.kubernetes.io/component: balancer
  template:
    metadata:
      labels:
        {{- include "mtxfleet.selector" . | nindent 8 }}
        app.kubernetes.io/component: balancer
      {{- with $values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "mtxfleet.podSpec" (dict "root" . "component" "balancer" "values" $values) | nindent 6 }}
      terminationGracePeriodSeconds: {{ $values.terminationGracePeriodSeconds }}
      containers:
        - name: balancer
          image: "{{ .Values.image.repository }}:{{ $values.imageTag | default (include "mtxfleet.imageTag" .) }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          # tini reaps the HAProxy and RTSP proxy processes that a reload leaves behind.
          command: [tini, --, mtxfleet, balancer]
          args:
            - --agents=http://{{ $name }}-agents.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:8780
            - --worker-token-file=/run/secrets/mtxfleet/worker.token
            - --ingestion-bind=0.0.0.0:8554
            - --distribution-bind=0.0.0.0:9554
            - --metrics=0.0.0.0:9100
            - --health-bind=0.0.0.0:8781
            - --drain-on-stop={{ sub $values.terminationGracePeriodSeconds 5 }}s
            {{- if .Values.hls.enabled }}
            - --hls-bind=0.0.0.0:9888
            {{- end }}
            {{- if .Values.webrtc.enabled }}
            - --whep-bind=0.0.0.0:9889
            {{- end }}
            {{- if $values.tlsSecret }}
            - --certificate=/run/secrets/tls/tls.pem
            - --ingestion-rtsps-bind=0.0.0.0:8322
            - --rtsps-bind=0.0.0.0:9322
            {{- end }}
            {{- with $values.extraArgs }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- include "mtxfleet.containerSecurity" 998 | nindent 10 }}
          resources: {{- toYaml $values.resources | nindent 12 }}
          ports:
            - {name: publish, containerPort: 8554}
            - {name: watch, containerPort: 9554}
            - {name: metrics, containerPort: 9100}
            - {name: health, containerPort: 8781}
          startupProbe:
            httpGet: {path: /livez, port: health}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 120
          readinessProbe:
            httpGet: {path: /readyz, port: health}
            periodSeconds: 2
            timeoutSeconds: 5
          # A restart disconnects every client, so a balancer that is only overloaded gets a minute to recover.
          livenessProbe:
            httpGet: {path: /livez, port: health}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          volumeMounts:
            - {name: credentials, mountPath: /run/secrets/mtxfleet, readOnly: true}
            {{- if $values.tlsSecret }}
            - {name: tls, mountPath: /run/secrets/tls, readOnly: true}
            {{- end }}
            - {name: state, mountPath: /var/lib/mtxfleet-balancer}
            - {name: tmp, mountPath: /tmp}
      volumes:
        - name: credentials
          secret:
            secretName: {{ include "mtxfleet.credentials" . }}
            defaultMode: 288
            items: [{key: worker.token, path: worker.token}]
        {{- with $values.tlsSecret }}
        - name: tls
          secret:
            secretName: {{ . }}
            defaultMode: 288
            items: [{key: tls-combined.pem, path: tls.pem}]
        {{- end }}
        - name: state
          emptyDir: {}
        - name: tmp
          emptyDir: {medium: Memory}
