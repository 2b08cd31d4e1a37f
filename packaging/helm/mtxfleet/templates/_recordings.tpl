{{/* The volume source for the ingestion pods' recordings. */}}
{{- define "mtxfleet.recordingsVolume" -}}
{{- $values := .Values.ingestion -}}
{{- if or ($values.persistence).enabled ($values.persistence).existingClaim -}}
{{- if $values.recordingsVolume }}{{ fail "set either ingestion.persistence or ingestion.recordingsVolume" }}{{ end -}}
persistentVolumeClaim:
  claimName: {{ $values.persistence.existingClaim | default (printf "%s-recordings" (include "mtxfleet.name" .)) | quote }}
{{- else -}}
{{ $values.recordingsVolume | default (dict "emptyDir" dict) | toYaml }}
{{- end -}}
{{- end -}}

{{/* The value of node.recording_volume. It is empty if the volume may be deleted with its pod. */}}
{{- define "mtxfleet.recordingsVolumeName" -}}
{{- $source := include "mtxfleet.recordingsVolume" . | fromYaml -}}
{{- $hash := toJson $source | sha256sum | trunc 8 -}}
{{- if $source.persistentVolumeClaim -}}
{{ $source.persistentVolumeClaim.claimName }}
{{- else if $source.hostPath -}}
$(KUBERNETES_NODE)-{{ $hash }}
{{- else if omit $source "emptyDir" "ephemeral" "csi" -}}
{{ keys $source | first }}-{{ $hash }}
{{- end -}}
{{- end -}}

{{/* Not empty if the values declare a retention of more than the default 5 minutes. */}}
{{- define "mtxfleet.hasLongRetention" -}}
{{- $text := print (include "mtxfleet.settingsToml" .) (include "mtxfleet.agentToml" (dict "root" . "role" "ingestion")) -}}
{{- range regexFindAll `(?m)^[^#\n]*\bretention\s*=\s*["'][^"']+` $text -1 -}}
{{- if not (regexMatch `["']([1-5]m|([12]?\d\d|300)s)$` .) }}true{{ end -}}
{{- end -}}
{{- end -}}
