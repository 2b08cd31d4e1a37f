{{- $name := include "mtxfleet.name" . }}
{{- $image := include "mtxfleet.image" . }}
{{- $nodes := .Values.nodes }}
{{- range $role := list "ingestion" "distribution" }}
{{- $values := get $.Values $role }}
{{- $config := include "mtxfleet.agentToml" (dict "root" $ "role" $role) }}
{{- $hostNetwork := and (eq $role "distribution") $.Values.webrtc.enabled }}
---
# This is a Secret because registry.url may contain a password.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}-{{ $role }}
  {{- include "mtxfleet.metadata" $ | nindent 2 }}
data:
  agent.toml: {{ $config | b64enc }}
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: {{ $name }}-{{ $role }}
  namespace: {{ $.Release.Namespace | quote }}
  labels:
    {{- include "mtxfleet.labels" $ | nindent 4 }}
    app.kubernetes.io/component: {{ $role }}
  annotations:
    # The setup Job applies this value. Without any annotation here, client-side apply would delete the Job's own.
    mtxfleet.io/declared-replicas: {{ toJson $values.replicas | quote }}
spec:
  minReadySeconds: {{ $nodes.minReadySeconds }}
  strategy:
    rollingUpdate: {maxSurge: 1, maxUnavailable: 0}
  selector:
    matchLabels:
      {{- include "mtxfleet.selector" $ | nindent 6 }}
      app.kubernetes.io/component: {{ $role }}
  template:
    {{- $pod := dict "root" $ "component" $role "values" $values }}
    metadata:
      labels:
        {{- include "mtxfleet.podLabels" $pod | nindent 8 }}
        mtxfleet.io/node: "true"
      annotations:
        checksum/config: {{ $config | sha256sum }}
        kubectl.kubernetes.io/default-container: agent
        # Only the agent needs the pod's AWS identity. MediaMTX is exposed to clients, so it must not receive it.
        {{- $annotations := $values.podAnnotations | default dict }}
        {{- $skip := "eks.amazonaws.com/skip-containers" }}
        {{ $skip }}: mediamtx,relay{{ with get $annotations $skip }},{{ . }}{{ end }}
        {{- with omit $annotations $skip }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      {{- include "mtxfleet.podSpec" $pod | nindent 6 }}
      serviceAccountName: {{ include "mtxfleet.serviceAccount" $ }}
      terminationGracePeriodSeconds: {{ $nodes.terminationGracePeriodSeconds }}
      {{- if $hostNetwork }}
      hostNetwork: true
      dnsPolicy: ClusterFirstWithHostNet
      {{- end }}
      {{- with $nodes.hostAliases }}
      hostAliases: {{- toYaml . | nindent 8 }}
      {{- end }}
      initContainers:
        # A native sidecar receives SIGTERM only after the agent has exited, so MediaMTX outlasts the drain.
        - name: mediamtx
          restartPolicy: Always
          image: {{ $image | quote }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          command: [mtxfleet, run-mediamtx, /run/mediamtx/mediamtx.yml]
          # Pods may share the recordings volume, so the files for the agent are in a directory of their own.
          workingDir: /run/mediamtx-state
          {{- include "mtxfleet.containerSecurity" (list $ 999) | nindent 10 }}
          resources: {{- toYaml $values.mediamtxResources | nindent 12 }}
          ports:
            - {name: rtsp, containerPort: 8554}
          volumeMounts:
            - {name: mediamtx-config, mountPath: /run/mediamtx, readOnly: true}
            - {name: mediamtx-state, mountPath: /run/mediamtx-state}
            - {name: mediamtx, mountPath: /var/lib/mediamtx}
        {{- if eq $role "distribution" }}
        # The relay pulls the pod's streams. In its own container, it keeps them running while the agent's container restarts.
        - name: relay
          restartPolicy: Always
          image: {{ $image | quote }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          command: [mtxfleet, node-relay]
          {{- $log := get $nodes.config "log" | default dict }}
          args:
            - {{ printf "--log-level=%s" ($log.level | default "info") | quote }}
            {{- if eq ($log.format | default "") "json" }}
            - --log-json
            {{- end }}
          {{- include "mtxfleet.containerSecurity" (list $ 998) | nindent 10 }}
          resources: {{- toYaml $values.relayResources | nindent 12 }}
          volumeMounts:
            - {name: state, mountPath: /var/lib/mtxfleet}
        {{- end }}
      containers:
        - name: agent
          image: {{ $image | quote }}
          imagePullPolicy: {{ $.Values.image.pullPolicy }}
          # The rest of the grace period is for leaving the member list and stopping MediaMTX. tini reaps the
          # temporary relay that the agent starts while the relay's container is down.
          command: [tini, --, mtxfleet, agent, --drain-on-sigterm={{ sub $nodes.terminationGracePeriodSeconds 8 }}s]
          env:
            - name: MTXFLEET_NODE_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: MTXFLEET_INSTANCE
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: MTXFLEET_ADVERTISE
              valueFrom: {fieldRef: {fieldPath: status.podIP}}
            # Empty unless the cluster copies its nodes' topology labels to pods.
            - name: MTXFLEET_ZONE
              valueFrom: {fieldRef: {fieldPath: "metadata.labels['topology.kubernetes.io/zone']"}}
            {{- with and (eq $role "ingestion") (include "mtxfleet.recordingsVolumeName" $) }}
            - name: KUBERNETES_NODE
              valueFrom: {fieldRef: {fieldPath: spec.nodeName}}
            - name: MTXFLEET_RECORDING_VOLUME
              value: {{ . | quote }}
            {{- end }}
            {{- with $nodes.extraEnv }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
          {{- include "mtxfleet.containerSecurity" (list $ 998) | nindent 10 }}
          resources: {{- toYaml $values.agentResources | nindent 12 }}
          ports:
            - {name: http, containerPort: 8780}
            - {name: gossip, containerPort: 7946, protocol: UDP}
          startupProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 1
            timeoutSeconds: 5
            failureThreshold: 120
          readinessProbe:
            httpGet: {path: /readyz, port: http}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 2
          livenessProbe:
            httpGet: {path: /livez, port: http}
            periodSeconds: 10
            timeoutSeconds: 5
          volumeMounts:
            # The kubelet does not update a subPath. Otherwise, the old pods of a rollout would reload the new pods' file.
            - {name: config, mountPath: /etc/mtxfleet/agent.toml, subPath: agent.toml, readOnly: true}
            - {name: credentials, mountPath: /run/secrets/mtxfleet, readOnly: true}
            - {name: settings, mountPath: /run/secrets/settings, readOnly: true}
            - {name: api-access, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true}
            {{- if $.Values.archive.existingSecret }}
            - {name: archive, mountPath: /run/secrets/archive, readOnly: true}
            {{- end }}
            - {name: mediamtx-config, mountPath: /run/mediamtx}
            - {name: mediamtx-state, mountPath: /run/mediamtx-state}
            - {name: mediamtx, mountPath: /var/lib/mediamtx}
            - {name: state, mountPath: /var/lib/mtxfleet}
            - {name: tmp, mountPath: /tmp}
            {{- with $nodes.extraVolumeMounts }}
            {{- toYaml . | nindent 12 }}
            {{- end }}
      volumes:
        - name: config
          secret: {secretName: {{ $name }}-{{ $role }}, defaultMode: 288}
        - name: credentials
          secret: {secretName: {{ include "mtxfleet.credentials" $ }}, defaultMode: 288}
        - name: settings
          secret: {secretName: {{ $.Values.settings.existingSecret | default (printf "%s-settings" $name) }}, defaultMode: 288}
        # Mounted explicitly, so that only the agent gets the token.
        - name: api-access
          projected:
            sources:
              - serviceAccountToken: {path: token, expirationSeconds: 3600}
              - configMap:
                  name: kube-root-ca.crt
                  items: [{key: ca.crt, path: ca.crt}]
        {{- with $.Values.archive.existingSecret }}
        - name: archive
          secret: {secretName: {{ . }}, defaultMode: 288}
        {{- end }}
        - name: mediamtx-config
          emptyDir: {medium: Memory}
        - name: mediamtx-state
          emptyDir: {}
        - name: mediamtx
          {{- eq $role "ingestion" | ternary (include "mtxfleet.recordingsVolume" $) "emptyDir: {}" | nindent 10 }}
        - name: state
          emptyDir: {}
        - name: tmp
          emptyDir: {medium: Memory}
        {{- with $nodes.extraVolumes }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
{{- end }}
