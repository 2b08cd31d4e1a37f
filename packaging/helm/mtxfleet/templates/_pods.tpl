{{/* The labels of a pod. Takes root, component and that component's values. */}}
{{- define "mtxfleet.podLabels" -}}
{{- $own := include "mtxfleet.componentSelector" . | fromYaml -}}
{{- merge $own (.values.podLabels | default dict) (.root.Values.podLabels | default dict) | toYaml -}}
{{- end -}}

{{/* Takes a list of root and the default user ID. The image has the users mediamtx (999) and mtxfleet (998). */}}
{{- define "mtxfleet.containerSecurity" -}}
{{- $values := (first .).Values -}}
{{- $context := dict "allowPrivilegeEscalation" false "readOnlyRootFilesystem" true "capabilities" (dict "drop" (list "ALL")) -}}
{{- range $key, $id := dict "runAsUser" (last .) "runAsGroup" 999 -}}
  {{- if not (or $values.clusterAssignsUser (hasKey ($values.podSecurityContext | default dict) $key)) -}}
    {{- $_ := set $context $key $id -}}
  {{- end -}}
{{- end -}}
securityContext: {{- mergeOverwrite $context ($values.containerSecurityContext | default dict) | toYaml | nindent 2 }}
{{- end -}}

{{/* The part of a pod's spec that all components share. Takes root, component and that component's values. */}}
{{- define "mtxfleet.podSpec" -}}
{{- $context := dict "runAsNonRoot" true "fsGroupChangePolicy" "OnRootMismatch" "seccompProfile" (dict "type" "RuntimeDefault") -}}
{{- if not .root.Values.clusterAssignsUser }}{{ $_ := set $context "fsGroup" 999 }}{{ end -}}
automountServiceAccountToken: {{ eq .component "setup" }}
enableServiceLinks: false
securityContext: {{- mergeOverwrite $context (.root.Values.podSecurityContext | default dict) | toYaml | nindent 2 }}
{{- with .values.priorityClassName | default .root.Values.priorityClassName }}
priorityClassName: {{ . | quote }}
{{- end }}
{{- with .root.Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- range $key := list "nodeSelector" "tolerations" }}
{{- with get $.values $key }}
{{ $key }}: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end }}
{{- if ne .component "setup" }}
{{- include "mtxfleet.spreading" . }}
{{- end }}
{{- end -}}

{{/*
The scheduler ignores all spread constraints for a node that lacks the label of any one of them. Only the host name is
on every node, so the other labels become preferred anti-affinities, which are scored independently.
*/}}
{{- define "mtxfleet.spreading" -}}
{{- $selector := dict "matchLabels" (include "mtxfleet.componentSelector" . | fromYaml) }}
{{- $affinity := .values.affinity | default dict | deepCopy }}
{{- $preferred := "preferredDuringSchedulingIgnoredDuringExecution" }}
{{- range .root.Values.topologySpreadKeys | default list | uniq }}
{{- if eq . "kubernetes.io/hostname" }}
topologySpreadConstraints:
  - topologyKey: {{ . }}
    maxSkew: 1
    whenUnsatisfiable: ScheduleAnyway
    labelSelector: {{- toYaml $selector | nindent 6 }}
    # The pods that a rollout is about to remove do not count.
    matchLabelKeys: [pod-template-hash]
{{- else }}
  {{- $term := dict "weight" 50 "podAffinityTerm" (dict "topologyKey" . "labelSelector" $selector) }}
  {{- $anti := $affinity.podAntiAffinity | default dict }}
  {{- $_ := set $affinity "podAntiAffinity" (set $anti $preferred (append (get $anti $preferred | default list) $term)) }}
{{- end }}
{{- end }}
{{- with $affinity }}
affinity: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}
