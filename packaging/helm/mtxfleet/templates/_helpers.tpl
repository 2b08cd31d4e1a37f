{{/*
`helm upgrade --reuse-values` keeps the defaults of the installed chart. Templates must therefore accept that a newer
value is missing, as in (.Values.rtmp).enabled.
*/}}

{{/* The prefix of all object names, which is also the fleet's name. It leaves room for the longest suffix. */}}
{{- define "mtxfleet.name" -}}
{{- $chart := .Values.nameOverride | default "mtxfleet" -}}
{{- $name := ternary .Release.Name (printf "%s-%s" .Release.Name $chart) (contains $chart .Release.Name) -}}
{{- .Values.fullnameOverride | default $name | trunc 32 | trimSuffix "-" -}}
{{- end -}}

{{/* Pods carry no version label, so that a new chart version restarts only the pods whose template changed. */}}
{{- define "mtxfleet.selector" -}}
app.kubernetes.io/name: {{ .Values.nameOverride | default "mtxfleet" }}
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{/* Takes root and component. */}}
{{- define "mtxfleet.componentSelector" -}}
{{ include "mtxfleet.selector" .root }}
app.kubernetes.io/component: {{ .component }}
{{- end -}}

{{- define "mtxfleet.metadata" -}}
namespace: {{ .Release.Namespace | quote }}
labels: {{- include "mtxfleet.labels" . | nindent 2 }}
{{- end -}}

{{- define "mtxfleet.labels" -}}
{{ include "mtxfleet.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ printf "%s-%s" .Chart.Name .Chart.Version | replace "+" "_" }}
{{- end -}}

{{- define "mtxfleet.imageTag" -}}
{{- .Values.image.tag | default .Chart.AppVersion }}{{ with .Values.image.digest }}@{{ . }}{{ end -}}
{{- end -}}

{{- define "mtxfleet.image" -}}
{{ .Values.image.repository }}:{{ include "mtxfleet.imageTag" . }}
{{- end -}}

{{- define "mtxfleet.serviceAccount" -}}
{{- .Values.serviceAccount.name | default (include "mtxfleet.name" .) -}}
{{- end -}}

{{- define "mtxfleet.credentials" -}}
{{- .Values.existingSecret | default (printf "%s-credentials" (include "mtxfleet.name" .)) -}}
{{- end -}}

{{- define "mtxfleet.startsRedis" -}}
{{- if and .Values.autoscaling.enabled (not .Values.redis.url) }}true{{ end -}}
{{- end -}}

{{/* The names of all Deployments, as a list. */}}
{{- define "mtxfleet.deployments" -}}
{{- $name := include "mtxfleet.name" . -}}
[{{ $name }}-ingestion, {{ $name }}-distribution, {{ $name }}-balancer{{ if include "mtxfleet.startsRedis" . }}, {{ $name }}-redis{{ end }}]
{{- end -}}

{{- define "mtxfleet.anyAddress" -}}
{{- if .Values.ipv6 }}[::]{{ else }}0.0.0.0{{ end -}}
{{- end -}}

{{/* The balancers' ports for clients, each with its key in service.ports and its flag. */}}
{{- define "mtxfleet.clientPorts" -}}
- {key: publish, port: 8554, flag: ingestion-bind}
- {key: watch, port: 9554, flag: distribution-bind}
{{- if .Values.hls.enabled }}
- {key: hls, port: 9888, flag: hls-bind}
{{- end }}
{{- if .Values.webrtc.enabled }}
- {key: whep, port: 9889, flag: whep-bind}
{{- end }}
{{- if .Values.balancer.tlsSecret }}
- {key: publishTls, port: 8322, flag: ingestion-rtsps-bind}
- {key: watchTls, port: 9322, flag: rtsps-bind}
{{- end }}
{{- if (.Values.rtmp).enabled }}
- {key: publishRtmp, port: 1935, flag: ingestion-rtmp-bind}
- {key: watchRtmp, port: 2935, flag: rtmp-bind}
{{- end }}
{{- end -}}

{{/* Writes a flat map as TOML keys. JSON strings, numbers, booleans and lists of them are also valid TOML. */}}
{{- define "mtxfleet.tomlKeys" -}}
{{- range $key, $value := . }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end -}}
