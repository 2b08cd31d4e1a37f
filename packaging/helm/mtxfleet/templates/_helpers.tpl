{{/* The prefix of all object names, which is also the fleet's name. It leaves room for the longest suffix. */}}
{{- define "mtxfleet.name" -}}
{{- $name := ternary .Release.Name (printf "%s-mtxfleet" .Release.Name) (contains "mtxfleet" .Release.Name) -}}
{{- $name | trunc 32 | trimSuffix "-" -}}
{{- end -}}

{{/* Pods carry no version label, so that a new chart version restarts only the pods whose template changed. */}}
{{- define "mtxfleet.selector" -}}
app.kubernetes.io/name: mtxfleet
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "mtxfleet.labels" -}}
{{ include "mtxfleet.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{- define "mtxfleet.imageTag" -}}
{{- .Values.image.tag | default .Chart.AppVersion -}}
{{- end -}}

{{- define "mtxfleet.credentials" -}}
{{- .Values.existingSecret | default (printf "%s-credentials" (include "mtxfleet.name" .)) -}}
{{- end -}}

{{- define "mtxfleet.startsRedis" -}}
{{- if and .Values.autoscaling.enabled (not .Values.redis.url) }}true{{ end -}}
{{- end -}}

{{/*
The replicas field of a Deployment. Takes root, component and autoscaled.

An upgrade repeats the current number, which kubectl or an autoscaler may have set. Another number would undo that or fail
with a conflict, and removing the field would reset it to 1. The value applies again only when it has changed, which
the annotation mtxfleet.io/replicas shows.
*/}}
{{- define "mtxfleet.replicas" -}}
{{- $wanted := (get .root.Values .component).replicas -}}
{{- $name := printf "%s-%s" (include "mtxfleet.name" .root) .component -}}
{{- $current := lookup "apps/v1" "Deployment" .root.Release.Namespace $name -}}
{{- $changed := ne (dig "metadata" "annotations" "mtxfleet.io/replicas" "" $current) (toJson $wanted) -}}
{{- if and $changed (not .autoscaled) (not (kindIs "invalid" $wanted)) -}}
replicas: {{ $wanted }}
{{- else if $current -}}
replicas: {{ $current.spec.replicas }}
{{- end -}}
{{- end -}}

{{/* Takes the user ID. The image has the users mediamtx (999) and mtxfleet (998). */}}
{{- define "mtxfleet.containerSecurity" -}}
securityContext:
  runAsUser: {{ . }}
  runAsGroup: 999
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities:
    drop: [ALL]
{{- end -}}

{{/* The part of a pod's spec that all components share. Takes root, component and that component's values. */}}
{{- define "mtxfleet.podSpec" -}}
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  runAsNonRoot: true
  fsGroup: 999
  seccompProfile:
    type: RuntimeDefault
{{- with .root.Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- range $key := list "nodeSelector" "tolerations" "affinity" }}
{{- with get $.values $key }}
{{ $key }}: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- with .root.Values.topologySpreadKeys }}
topologySpreadConstraints:
  {{- range . }}
  - topologyKey: {{ . }}
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector:
      matchLabels:
        {{- include "mtxfleet.selector" $.root | nindent 8 }}
        app.kubernetes.io/component: {{ $.component }}
  {{- end }}
{{- end }}
{{- end -}}

{{/* Writes a flat map as TOML keys. JSON strings, numbers, booleans and lists of them are also valid TOML. */}}
{{- define "mtxfleet.tomlKeys" -}}
{{- range $key, $value := . }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end -}}
