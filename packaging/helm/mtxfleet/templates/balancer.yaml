{{- $name := include "mtxfleet.name" . }}
{{- $values := .Values.balancer }}
{{- $any := include "mtxfleet.anyAddress" . }}
# Nothing in this pod template depends on the nodes' configuration, so an upgrade of the nodes leaves these pods running.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-balancer
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "mtxfleet.labels" . | nindent 4 }}
    app.kubernetes.io/component: balancer
  annotations:
    # The setup Job applies this value. Without any annotation here, client-side apply would delete the Job's own.
    mtxfleet.io/declared-replicas: {{ toJson $values.replicas | quote }}
spec:
  minReadySeconds: 5
  strategy:
    # All new pods start together, so that a disconnected client does not reconnect to a pod that is replaced next.
    rollingUpdate: {maxSurge: 100%, maxUnavailable: 0}
  selector:
    matchLabels:
      {{- include "mtxfleet.selector" . | nindent 6 }}
      app.kubernetes.io/component: balancer
  template:
    {{- $pod := dict "root" . "component" "balancer" "values" $values }}
    metadata:
      labels:
        {{- include "mtxfleet.podLabels" $pod | nindent 8 }}
      {{- with $values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      {{- include "mtxfleet.podSpec" $pod | nindent 6 }}
      terminationGracePeriodSeconds: {{ $values.terminationGracePeriodSeconds }}
      containers:
        - name: balancer
          image: "{{ .Values.image.repository }}:{{ $values.imageTag | default (include "mtxfleet.imageTag" .) }}"
          imagePullPolicy: {{ .Values.image.pullPolicy }}
          # tini reaps the HAProxy and RTSP proxy processes that a reload leaves behind.
          {{- if $values.tlsSecret }}
          # Only the pod can see which keys the Secret has.
          command:
            - sh
            - -c
            - |
              file=/run/secrets/tls/tls.pem
              [ -e $file ] || file=/run/secrets/tls/tls.crt
              exec tini -- mtxfleet balancer --certificate=$file "$@"
            - balancer
          {{- else }}
          command: [tini, --, mtxfleet, balancer]
          {{- end }}
          args:
            - --agents=http://{{ $name }}-agents.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:8780
            - --worker-token-file=/run/secrets/mtxfleet/worker.token
            {{- range include "mtxfleet.clientPorts" . | fromYamlArray }}
            - --{{ .flag }}={{ $any }}:{{ .port }}
            {{- end }}
            - --metrics={{ $any }}:9100
            - --health-bind={{ $any }}:8781
            - --drain-on-stop={{ sub $values.terminationGracePeriodSeconds 5 }}s
            {{- with $values.extraArgs }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- include "mtxfleet.containerSecurity" (list $ 998) | nindent 10 }}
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
            optional: true
            items:
              - {key: tls-combined.pem, path: tls.pem}
              - {key: tls.crt, path: tls.crt}
              - {key: tls.key, path: tls.crt.key}
        {{- end }}
        - name: state
          emptyDir: {}
        - name: tmp
          emptyDir: {medium: Memory}
