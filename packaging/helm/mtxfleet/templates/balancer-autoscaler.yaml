{{- if (.Values.balancer.autoscaling).enabled }}
{{- $name := include "mtxfleet.name" . }}
{{- $values := .Values.balancer.autoscaling }}
{{- $min := int .Values.balancer.replicas }}
{{- /* With --reuse-values, a release of an older chart lacks the defaults of values.yaml. */}}
{{- $max := $values.maxReplicas | default 10 | int }}
{{- if or (lt $min 1) (gt $min $max) }}
{{- fail (printf "balancer.replicas is %s; set it to a number from 1 to balancer.autoscaling.maxReplicas (%d)" (toJson .Values.balancer.replicas) $max) }}
{{- end }}
apiVersion: autoscaling/v2
kind: HorizontalPodAutoscaler
metadata:
  name: {{ $name }}-balancer
  {{- include "mtxfleet.metadata" . | nindent 2 }}
spec:
  scaleTargetRef: {apiVersion: apps/v1, kind: Deployment, name: {{ $name }}-balancer}
  minReplicas: {{ $min }}
  maxReplicas: {{ $max }}
  metrics:
    - type: Resource
      resource:
        name: cpu
        target: {type: Utilization, averageUtilization: {{ $values.targetCPUUtilizationPercentage | default 80 }}}
  behavior:
    # Removing a balancer disconnects its clients. Max is the default of Kubernetes.
    scaleDown: {selectPolicy: {{ if $values.scaleDown }}Max{{ else }}Disabled{{ end }}}
{{- end }}
