{{/* The agent.toml of one role. Takes root and role. */}}
{{- define "mtxfleet.agentToml" -}}
{{- $name := include "mtxfleet.name" .root -}}
{{- $values := .root.Values -}}
{{- $domain := printf "%s.svc.%s" .root.Release.Namespace $values.clusterDomain -}}
{{- $any := include "mtxfleet.anyAddress" .root -}}
{{- $config := dict
  "node" (dict "role" .role "supervisor" "kubernetes" "mediamtx_usage_file" "/run/mediamtx-state/usage.json")
  "cluster" (dict
    "name" $name
    "key_file" "/run/secrets/mtxfleet/cluster.key"
    "require_auth_at_start" true
    "strict_by_default" true)
  "gossip" (dict "seeds" (list (printf "%s-gossip.%s.:7946" $name $domain)) "seed_refresh" "2s")
  "http" (dict
    "listen" (print $any ":8780")
    "token_file" "/run/secrets/mtxfleet/http.token"
    "worker_token_file" "/run/secrets/mtxfleet/worker.token")
  "mediamtx" (dict "file" "/run/mediamtx/mediamtx.yml" "restart_command" (list "touch" "/run/mediamtx-state/restart"))
  "settings" (dict "file" "/run/secrets/settings/settings.toml")
  "kubernetes" (dict
    "namespace" .root.Release.Namespace
    "settings_secret" (print $name "-state")
    "ingestion_deployment" (print $name "-ingestion")
    "distribution_deployment" (print $name "-distribution")
    "watched_deployments" (include "mtxfleet.deployments" .root | fromYamlArray))
-}}
{{- if ($values.rtmp).enabled }}
  {{- $_ := set $config.mediamtx "rtmp" (print $any ":1935") }}
{{- end }}
{{- if eq .role "ingestion" }}
  {{- $_ := set $config.mediamtx "recording_dir" "/var/lib/mediamtx/recordings" }}
{{- else }}
  {{- if $values.hls.enabled }}
    {{- $_ := set $config.mediamtx "hls" (print $any ":8888") }}
  {{- end }}
  {{- if $values.webrtc.enabled }}
    {{- $_ := set $config.mediamtx "webrtc" (print $any ":8889") }}
    {{- with $values.webrtc.publicAddresses }}{{ $_ := set $config.mediamtx "webrtc_public" . }}{{ end }}
  {{- end }}
{{- end }}
{{- if $values.autoscaling.enabled }}
  {{- $_ := set $config "cloud" (dict "driver" "kubernetes" "boot_deadline" "5m") }}
{{- end }}
{{- with $values.archive.url }}
  {{- $_ := set $config "archive" (dict "url" .) }}
  {{- with $values.archive.region }}{{ $_ := set $config.archive "region" . }}{{ end }}
  {{- with $values.archive.accessKey }}
    {{- $_ := required "archive.accessKey needs archive.existingSecret" $values.archive.existingSecret }}
    {{- $_ := set $config.archive "access_key" . }}
    {{- $_ := set $config.archive "secret_key_file" "/run/secrets/archive/secret.key" }}
  {{- end }}
{{- end }}
{{- with include "mtxfleet.redisUrl" .root }}
  {{- $_ := set $config "registry" (dict "url" .) }}
{{- end }}
{{- range $section, $keys := $values.nodes.config }}
  {{- $_ := set $config $section (mergeOverwrite (get $config $section | default dict) $keys) }}
{{- end }}
{{- range $section, $keys := $config }}
[{{ $section }}]
{{- include "mtxfleet.tomlKeys" $keys }}
{{ end }}
{{- end -}}

{{/* The bundled Redis has no password. A NetworkPolicy admits only the node pods. */}}
{{- define "mtxfleet.redisUrl" -}}
{{- if include "mtxfleet.startsRedis" . -}}
redis://{{ include "mtxfleet.name" . }}-redis.{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}:6379
{{- else -}}
{{ .Values.redis.url }}
{{- end -}}
{{- end -}}

{{/* The declared fleet settings. */}}
{{- define "mtxfleet.settingsToml" -}}
{{- $settings := .Values.settings -}}
{{ $settings.extra }}
{{- if .Values.autoscaling.enabled }}
{{- range $role := list "ingestion" "distribution" }}
{{- if regexMatch (printf `(?m)^\s*(\[\s*%s\s*\]|%s\.)` $role $role) $settings.extra }}
{{- fail (printf "settings.extra sets [%s], which autoscaling also sets; move those keys to autoscaling.%s" $role $role) }}
{{- end }}

[{{ $role }}]
{{- $policy := get $.Values.autoscaling $role | default dict }}
{{- /* `helm --set` passes a fraction as a string. */}}
{{- regexReplaceAll `= "(-?\d+\.\d+)"` (include "mtxfleet.tomlKeys" (omit $policy "schedule")) "= $1" }}
{{- range $policy.schedule }}

[[{{ $role }}.schedule]]
{{- include "mtxfleet.tomlKeys" . }}
{{- end }}
{{- end }}
{{- end }}
{{- if regexMatch `(?m)^\s*\[\s*access\s*\]` $settings.extra }}
{{- fail "settings.extra sets [access], which the chart also sets; move those keys to settings.access" }}
{{- end }}

[access]
{{- include "mtxfleet.tomlKeys" $settings.access }}
{{- if $settings.defaultUsers }}

[[access.user]]
name = "camera"
password_file = "/run/secrets/mtxfleet/camera.password"
publish = ["*"]

[[access.user]]
name = "viewer"
password_file = "/run/secrets/mtxfleet/viewer.password"
watch = ["*"]
recordings = ["*"]
{{- end }}
{{- range $settings.users }}

[[access.user]]
{{- include "mtxfleet.tomlKeys" . }}
{{- end }}
{{- range $settings.cameras }}

[[camera]]
{{- include "mtxfleet.tomlKeys" . }}
{{- end }}
{{ end -}}
