{{- $values := include "sealblk.values" . | fromYaml -}}
{{- $monitor := .Files.Get "manifests/pod-monitor.yaml" | fromYaml -}}
{{- $_ := mergeOverwrite $monitor.metadata.labels $values.monitoring.labels -}}
{{- if $values.monitoring.podMonitor }}
---
{{ toYaml $monitor }}
{{- end }}
{{- if $values.monitoring.prometheusRule }}
{{- $groups := list -}}
{{- range (.Files.Get "manifests/alerts.yaml" | fromYaml).groups -}}
  {{- if not (hasPrefix "sealblk-host-" .name) }}{{ $groups = append $groups . }}{{ end -}}
{{- end }}
---
apiVersion: monitoring.coreos.com/v1
kind: PrometheusRule
metadata: {{- toYaml $monitor.metadata | nindent 2 }}
spec:
  groups: {{- toYaml $groups | nindent 4 }}
{{- end }}
{{- with $values.monitoring.scraperNamespaces }}
---
{{ $.Files.Get "manifests/metrics-policies.yaml" | replace "[monitoring]" (toJson .) }}
{{- end }}
