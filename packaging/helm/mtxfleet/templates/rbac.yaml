{{- $name := include "mtxfleet.name" . }}
{{- if dig "create" true .Values.serviceAccount }}
apiVersion: v1
kind: ServiceAccount
metadata:
  name: {{ include "mtxfleet.serviceAccount" . }}
  {{- include "mtxfleet.metadata" . | nindent 2 }}
  {{- with .Values.serviceAccount.annotations }}
  annotations: {{- toYaml . | nindent 4 }}
  {{- end }}
automountServiceAccountToken: false
{{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata:
  name: {{ $name }}
  {{- include "mtxfleet.metadata" . | nindent 2 }}
rules:
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [{{ $name }}-state]
    verbs: [get, patch]
  - apiGroups: [apps]
    resources: [deployments]
    resourceNames: {{ include "mtxfleet.deployments" . }}
    verbs: [get]
  # Pod names are not known in advance, so this applies to the whole namespace.
  - apiGroups: [""]
    resources: [pods]
    verbs: [list{{ if .Values.autoscaling.enabled }}, patch, delete{{ end }}]
  {{- if .Values.autoscaling.enabled }}
  - apiGroups: [apps]
    resources: [deployments/scale]
    resourceNames: [{{ $name }}-ingestion, {{ $name }}-distribution]
    verbs: [patch]
  {{- end }}
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata:
  name: {{ $name }}
  {{- include "mtxfleet.metadata" . | nindent 2 }}
roleRef:
  apiGroup: rbac.authorization.k8s.io
  kind: Role
  name: {{ $name }}
subjects:
  - kind: ServiceAccount
    name: {{ include "mtxfleet.serviceAccount" . }}
    namespace: {{ .Release.Namespace | quote }}
