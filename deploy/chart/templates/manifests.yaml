{{- /* The manifests of deploy/, with the values. An object that no value changes stays as it is written. */ -}}
{{- $values := include "sealblk.values" . | fromYaml -}}
{{- $folders := list "always" -}}
{{- if or $values.tools.enabled $values.backup.enabled }}{{ $folders = append $folders "tools" }}{{ end -}}
{{- if $values.backup.enabled }}{{ $folders = append $folders "backup" }}{{ end -}}
{{- $defaultClasses := dict "sealblk" $values.defaultClass "sealblk-ext4" $values.defaultExt4Class -}}

{{- range $folder := $folders -}}
{{- range $path, $_ := $.Files.Glob (printf "manifests/%s/*" $folder) -}}
{{- $file := $.Files.Get $path | replace "/var/lib/kubelet" (trimSuffix "/" $values.kubeletDir) -}}
{{- $file = $file | replace "--program-dir=/opt/sealblk/bin" (print "--program-dir=" $values.programDir) -}}
{{- range $text := splitList "\n---\n" $file -}}
  {{- $object := fromYaml $text -}}
  {{- if has $object.kind (list "Deployment" "DaemonSet") -}}
    {{- include "sealblk.pod" (dict "pod" $object.spec.template "values" $values) -}}
    {{- if and (eq $object.metadata.name "sealblk-controller") (ne $values.image ($.Files.Get "defaults.yaml" | fromYaml).image) -}}
      {{- $_ := set $object.metadata "annotations" (merge (dict "sealblk.io/chart" $.Chart.Version) ($object.metadata.annotations | default dict)) -}}
    {{- end -}}
    {{- $text = toYaml $object -}}
  {{- else if eq $object.kind "PodTemplate" -}}
    {{- include "sealblk.pod" (dict "pod" $object.template "values" $values) -}}
    {{- $text = toYaml $object -}}
  {{- else if eq $object.kind "CronJob" -}}
    {{- $_ := set $object.spec "schedule" $values.backup.schedule -}}
    {{- include "sealblk.pod" (dict "pod" $object.spec.jobTemplate.spec.template "values" $values) -}}
    {{- $text = toYaml $object -}}
  {{- else if and $values.keyNamespaces (eq $object.kind "ClusterRoleBinding") (hasSuffix "-keys" $object.metadata.name) -}}
    {{- $bindings := list -}}
    {{- $_ := set $object "kind" "RoleBinding" -}}
    {{- range $namespace := append $values.keyNamespaces "sealblk-system" | uniq -}}
      {{- $isBound := lookup "rbac.authorization.k8s.io/v1" "RoleBinding" $namespace $object.metadata.name -}}
      {{- if or $isBound (not (include "sealblk.lacksNamespace" $namespace)) -}}
        {{- $_ := set $object.metadata "namespace" $namespace -}}
        {{- $bindings = append $bindings (toYaml $object) -}}
      {{- end -}}
    {{- end -}}
    {{- $text = join "\n---\n" $bindings -}}
  {{- else if eq $object.kind "StorageClass" -}}
    {{- $isDefault := get $defaultClasses $object.metadata.name | toString -}}
    {{- $_ := set $object.metadata.annotations "storageclass.kubernetes.io/is-default-class" $isDefault -}}
    {{- $text = toYaml $object -}}
  {{- end -}}
  {{- /* With `helm install --create-namespace`, Helm itself makes the namespace of the release. */ -}}
  {{- $isMadeByHelm := and (eq $object.kind "Namespace") (eq $object.metadata.name "sealblk-system") (eq $.Release.Namespace "sealblk-system") -}}
  {{- if not $isMadeByHelm }}
---
{{ $text }}
  {{- end -}}
{{- end -}}
{{- end -}}
{{- end }}
