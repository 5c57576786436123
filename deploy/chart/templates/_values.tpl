{{/* The values as YAML. `helm upgrade --reuse-values` leaves out the defaults that an earlier chart did not have. */}}
{{- define "sealblk.values" -}}
{{- $values := mergeOverwrite (.Files.Get "defaults.yaml" | fromYaml) (deepCopy .Values) -}}
{{- set $values "image" (include "sealblk.image" .) | toYaml -}}
{{- end -}}

{{/* The image. `--reuse-values` brings that of the earlier release along, which cannot run with these manifests. */}}
{{- define "sealblk.image" -}}
{{- $own := (.Files.Get "defaults.yaml" | fromYaml).image -}}
{{- $image := .Values.image | default $own -}}
{{- $tag := splitList ":" $image | last -}}
{{- $repository := trimSuffix (print ":" $tag) $image -}}
{{- if eq $image $own -}}
  {{- $own -}}
{{- else if not (regexMatch "^0\\.[0-9]+\\.[0-9]+$" $tag) -}}
  {{- include "sealblk.refuseRunningImage" . -}}
  {{- $image -}}
{{- else if semverCompare (printf ">=0.%d.0" (semver .Chart.AppVersion).Minor) $tag -}}
  {{- $image -}}
{{- else if or (eq $repository "sealblk") (hasPrefix (print $repository ":") $own) -}}
  {{- $own -}}
{{- else -}}
  {{- print $repository ":" .Chart.AppVersion -}}
{{- end -}}
{{- end -}}

{{/* Fails if the image's tag names no release, and the earlier release runs with that image. */}}
{{- define "sealblk.refuseRunningImage" -}}
{{- $running := lookup "apps/v1" "Deployment" "sealblk-system" "sealblk-controller" -}}
{{- if and .Release.IsUpgrade $running (ne (toString .Values.valuesOfChart) .Chart.Version) -}}
  {{- $chart := dig "metadata" "annotations" "sealblk.io/chart" "" $running -}}
  {{- if and (ne $chart .Chart.Version) (eq (first $running.spec.template.spec.containers).image .Values.image) -}}
    {{- fail (printf "the image %s is that of the earlier release: add --set image=REGISTRY/sealblk:TAG" .Values.image) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Fails unless `.time` is one that the nightly job takes. */}}
{{- define "sealblk.checkTime" -}}
{{- $hours := dict "h" 1 "hour" 1 "hours" 1 "d" 24 "day" 24 "days" 24 "w" 168 "week" 168 "weeks" 168 "y" 8760 "year" 8760 "years" 8760 -}}
{{- $text := .time | default "off" -}}
{{- $number := regexFind "^[0-9]{1,6}" $text -}}
{{- $length := mul (atoi $number) (get $hours (trimPrefix $number $text | trimAll " ") | default 0) -}}
{{- if and (not (has (lower $text) (list "off" "never" "no" "false"))) (or (lt $length 24) (gt $length 87840)) -}}
  {{- fail (printf "backup.%s is %s: write 1d to 3660d, such as 30d, 2w or 1y, or off" .name $text) -}}
{{- end -}}
{{- end -}}

{{/* The names in `.values` that `.defaults` lacks, each after a space. Empty defaults, such as `resources`, take any name. */}}
{{- define "sealblk.unknown" -}}
{{- range $name, $value := .values -}}
  {{- $default := get $.defaults $name -}}
  {{- if not (hasKey $.defaults $name) -}}
    {{- print " " $.prefix $name -}}
  {{- else if and (hasSuffix "esources" $name) (kindIs "map" $value) -}}
    {{- include "sealblk.unknown" (dict "values" $value "defaults" (dict "requests" 0 "limits" 0) "prefix" (print $.prefix $name ".")) -}}
  {{- else if and $default (kindIs "map" $default) (kindIs "map" $value) -}}
    {{- include "sealblk.unknown" (dict "values" $value "defaults" $default "prefix" (print $.prefix $name ".")) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Puts the values into `.pod`, a pod's template. */}}
{{- define "sealblk.pod" -}}
{{- $values := .values -}}
{{- $spec := .pod.spec -}}
{{- $component := index .pod.metadata.labels "app.kubernetes.io/component" -}}
{{- $own := get $values (ternary "node" $component (eq $component "csi-node")) | default dict -}}
{{- with $values.imagePullSecrets }}{{ $_ := set $spec "imagePullSecrets" . }}{{ end -}}
{{- with $own.tolerations }}{{ $_ := set $spec "tolerations" (concat ($spec.tolerations | default list) .) }}{{ end -}}
{{- with $own.nodeSelector }}{{ $_ := set $spec "nodeSelector" (mergeOverwrite ($spec.nodeSelector | default dict) .) }}{{ end -}}
{{- $workers := list "controller" "csi" "install" "replica" "exporter" "collector" "sealblk" -}}
{{- range $container := concat ($spec.initContainers | default list) $spec.containers -}}
  {{- if hasPrefix "sealblk:" $container.image -}}
    {{- $_ := set $container "image" $values.image -}}
  {{- else -}}
    {{- $_ := set $container "image" (replace "registry.k8s.io" (trimSuffix "/" $values.sidecarRegistry) $container.image) -}}
  {{- end -}}
  {{- with ternary $own.resources $own.sidecarResources (has $container.name $workers) -}}
    {{- $_ := set $container "resources" (mergeOverwrite ($container.resources | default dict) (deepCopy .)) -}}
  {{- end -}}
  {{- include "sealblk.arguments" (dict "container" $container "component" $component "values" $values) -}}
  {{- if and (eq $container.name "sealblk") $values.backup.persistentVolumeClaim -}}
    {{- $source := dict "claimName" $values.backup.persistentVolumeClaim -}}
    {{- $_ := set $spec "volumes" (append $spec.volumes (dict "name" "backups" "persistentVolumeClaim" $source)) -}}
    {{- $_ := set $container "volumeMounts" (append $container.volumeMounts (dict "name" "backups" "mountPath" "/backups")) -}}
  {{- end -}}
{{- end -}}
{{- end -}}

{{/* Puts the values into the arguments of `.container`. */}}
{{- define "sealblk.arguments" -}}
{{- $values := .values -}}
{{- $backup := $values.backup -}}
{{- if and $backup.enabled (not $backup.keepDaily) (not $backup.keepWeekly) -}}
  {{- fail "backup.keepDaily and backup.keepWeekly are both 0, which would keep no backup" -}}
{{- end -}}
{{- if $backup.enabled -}}
  {{- include "sealblk.checkTime" (dict "name" "verify" "time" $backup.verify) -}}
  {{- include "sealblk.checkTime" (dict "name" "expire" "time" $backup.expire) -}}
{{- end -}}
{{- $options := dict "--keep-daily" $backup.keepDaily "--keep-weekly" $backup.keepWeekly -}}
{{- /* YAML reads an unquoted `off` as false. */ -}}
{{- $options = mergeOverwrite $options (dict "--verify" ($backup.verify | default "off") "--expire" ($backup.expire | default "off")) -}}
{{- $arguments := list -}}
{{- range $argument := .container.args -}}
  {{- $name := splitList "=" $argument | first -}}
  {{- if hasKey $options $name }}{{ $argument = printf "%s=%v" $name (get $options $name) }}{{ end -}}
  {{- $arguments = append $arguments $argument -}}
{{- end -}}
{{- if and (eq .container.name "csi") $values.fenceAllPods -}}
  {{- $arguments = append $arguments "--fence-all-pods" -}}
{{- end -}}
{{- if and (eq .container.name "install") $values.kubeletKubeconfig -}}
  {{- $arguments = append $arguments (print "--kubelet-kubeconfig=" $values.kubeletKubeconfig) -}}
{{- end -}}
{{- if and (eq .component "backup") (eq .container.name "sealblk") $backup.keyIsSaved -}}
  {{- $arguments = append $arguments "--key-is-saved" -}}
{{- end -}}
{{- $_ := set .container "args" $arguments -}}
{{- end -}}

{{- /* Not empty if the cluster has no such namespace, or is deleting it. `helm template` sees no cluster, and misses none. */ -}}
{{- define "sealblk.lacksNamespace" -}}
{{- if and (ne . "sealblk-system") (lookup "v1" "Namespace" "" "kube-system") -}}
  {{- if ne (dig "status" "phase" "" (lookup "v1" "Namespace" "" .)) "Active" }}true{{ end -}}
{{- end -}}
{{- end -}}
