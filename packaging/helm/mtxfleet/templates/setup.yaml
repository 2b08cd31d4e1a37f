{{- /*
The manifests contain neither credentials nor replica counts, so that rendering is deterministic and a rollback changes
neither. This Job maintains both. It runs before the manifests are applied, because pods need the credentials, and again
afterwards, when the Deployments exist.
*/}}
{{- $name := include "mtxfleet.name" . }}
{{- $values := .Values.setup | default dict }}

{{- define "mtxfleet.hookMetadata" -}}
{{ include "mtxfleet.metadata" .root }}
annotations:
  helm.sh/hook: pre-install,post-install,pre-upgrade,post-upgrade
  helm.sh/hook-weight: {{ .weight | quote }}
  helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
{{- end }}

{{- define "mtxfleet.setupPod" -}}
{{- $name := include "mtxfleet.name" .root -}}
metadata:
  labels: {{- include "mtxfleet.podLabels" . | nindent 4 }}
  {{- with .values.podAnnotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- include "mtxfleet.podSpec" . | nindent 2 }}
  serviceAccountName: {{ $name }}-setup
  restartPolicy: OnFailure
  containers:
    - name: setup
      image: {{ include "mtxfleet.image" .root | quote }}
      imagePullPolicy: {{ .root.Values.image.pullPolicy }}
      command: [mtxfleet, helm-hook]
      args:
        - --namespace={{ .root.Release.Namespace }}
        - --state-secret={{ $name }}-state
        {{- if not .root.Values.existingSecret }}
        - --credentials={{ include "mtxfleet.credentials" .root }}
        {{- end }}
        {{- range list "ingestion" "distribution" "balancer" }}
        {{- $autoscaling := eq . "balancer" | ternary $.root.Values.balancer.autoscaling $.root.Values.autoscaling }}
        {{- $deployment := dict
          "name" (printf "%s-%s" $name .)
          "replicas" (get $.root.Values .).replicas
          "autoscaled" (($autoscaling).enabled | default false) }}
        - {{ printf "--deployment=%s" (toJson $deployment) | squote }}
        {{- end }}
      {{- include "mtxfleet.containerSecurity" (list .root 998) | nindent 6 }}
      resources: {{- .values.resources | default .root.Values.ingestion.agentResources | toYaml | nindent 8 }}
{{- end }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ $name }}-setup
  {{- include "mtxfleet.hookMetadata" (dict "root" . "weight" -2) | nindent 2 }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}-setup
  {{- include "mtxfleet.hookMetadata" (dict "root" . "weight" -2) | nindent 2 }}
rules:
  - apiGroups: [apps]
    resources: [deployments]
    resourceNames: [{{ $name }}-ingestion, {{ $name }}-distribution, {{ $name }}-balancer]
    verbs: [get, patch]
  {{- if not .Values.existingSecret }}
  # A Role cannot limit `create` to one name.
  - apiGroups: [""]
    resources: [secrets]
    verbs: [create]
  # Some clusters require `delete` for setting an object's owners.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ include "mtxfleet.credentials" . }}]
    verbs: [get, patch, delete]
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ $name }}-state]
    verbs: [get]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}-setup
  {{- include "mtxfleet.hookMetadata" (dict "root" . "weight" -1) | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}-setup
subjects:
  - kind: ServiceAccount
    name: {{ $name }}-setup
    namespace: {{ .Release.Namespace | quote }}
---
{{- $values = merge (deepCopy $values) (pick .Values.ingestion "tolerations" "nodeSelector") }}
{{- $pod := include "mtxfleet.setupPod" (dict "root" . "component" "setup" "values" $values) }}
# `kubectl apply` treats a hook as an ordinary Job, which is immutable. The hash and the TTL let it run again.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $name }}-setup-{{ $pod | sha256sum | trunc 8 }}
  {{- include "mtxfleet.hookMetadata" (dict "root" . "weight" 0) | nindent 2 }}
spec:
  ttlSecondsAfterFinished: 10
  # A Job that outlasted Helm's default timeout could apply the values of a failed upgrade.
  activeDeadlineSeconds: 280
  template: {{- $pod | nindent 4 }}
