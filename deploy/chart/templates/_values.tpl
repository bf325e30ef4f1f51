{{/*
Completes .Values, and must come first in every template. A value that the user has left out keeps
what it was in the last install or upgrade, or else gets its default. These entries are added:

  name        that of the store, from which all objects get theirs
  all         every value by its path, as JSON, for the next upgrade
  defaulted   the defaults that were used without a look at Kubernetes, as in `helm template`.
              The hook refuses them if they would change anything
*/}}
{{- define "dynamo-ray.values" -}}
{{- if not (hasKey .Values "all") }}
{{- $namespace := .Release.Namespace }}
{{- /* A parent's own objects often have the release's name, so a dependency adds its own. */}}
{{- $name := ternary .Release.Name (print .Release.Name "-" .Chart.Name) .Chart.IsRoot }}
{{- $state := lookup "v1" "ConfigMap" $namespace (print $name "-state") }}
{{- if not $state }}
  {{- /* The disks of a dependency of release 0.11 have the release's name. */}}
  {{- $old := lookup "v1" "ConfigMap" $namespace (print .Release.Name "-state") }}
  {{- $owner := lookup "v1" "ConfigMap" $namespace (print .Release.Name "-values") | dig "data" "alias" .Chart.Name }}
  {{- if and (hasKey (dig "data" "values" "{}" $old | fromJson) "node_memory") (eq $owner .Chart.Name) }}
    {{- $name = .Release.Name }}
    {{- $state = $old }}
  {{- end }}
{{- end }}
{{- $record := lookup "v1" "ConfigMap" $namespace (print $name "-values") | default (lookup "apps/v1" "StatefulSet" $namespace $name) }}
{{- $kept := dig "metadata" "annotations" "dynamo-ray/chart" "{}" $record | fromJson }}
{{- if not $kept }}
  {{- /* Release 0.11 has recorded only the store's own settings. */}}
  {{- with dig "data" "values" "{}" $state | fromJson }}
    {{- $kept = pick . "replicas" "n" "r" "w" "durability" }}
    {{- $_ := set $kept "storage.nodeMemory" .node_memory }}
    {{- $_ := set $kept "encryption" (ne .encrypt "off") }}
    {{- $_ := set $kept "redisPort" (atoi .redis_port) }}
  {{- end }}
{{- end }}
{{- /* In a file, YAML reads an unquoted n as false. */}}
{{- if and (hasKey .Values "false") (not (hasKey .Values "n")) }}
{{- $_ := set .Values "n" (get .Values "false") }}
{{- end }}
{{- $all := dict }}
{{- $defaulted := dict }}
{{- range $key, $default := .Files.Get "defaults.yaml" | fromYaml }}
  {{- $given := $.Values }}
  {{- $defaults := dict $key $default }}
  {{- $prefix := "" }}
  {{- if and (kindIs "map" $default) $default }}
    {{- $given = get $.Values $key | default dict }}
    {{- $defaults = $default }}
    {{- $prefix = print $key "." }}
    {{- $_ := set $.Values $key $given }}
  {{- end }}
  {{- range $leaf, $value := $defaults }}
    {{- $path := print $prefix $leaf }}
    {{- if not (hasKey $given $leaf) }}
      {{- $_ := set $given $leaf (dig $path $value $kept) }}
      {{- $_ := set $defaulted $path $value }}
    {{- else if and (kindIs "map" $value) (get $given $leaf) }}
      {{- $_ := set $given $leaf (include "dynamo-ray.replaced" (list (dig $path dict $kept) (get $given $leaf) (hasSuffix "Context" $leaf)) | fromJson) }}
    {{- end }}
    {{- $_ := set $all $path (get $given $leaf) }}
  {{- end }}
{{- end }}
{{- /* With a connection, even an empty list has fields. */}}
{{- if lookup "v1" "ServiceAccount" $namespace "" }}
{{- $defaulted = dict }}
{{- end }}
{{- $_ := set .Values "name" $name }}
{{- $_ := set .Values "all" (toJson $all) }}
{{- $_ := set .Values "defaulted" (toJson $defaulted) }}
{{- end }}
{{- end }}

{{/* The rules between values, which the schema cannot state. */}}
{{- define "dynamo-ray.check" -}}
{{- $v := .Values }}
{{- if or (gt (len $v.name) 36) (not (regexMatch "^[a-z]([-a-z0-9]*[a-z0-9])?$" $v.name)) }}
{{- fail (printf "%s cannot name a Service; give the release a name of letters, digits and '-' that begins with a letter. It can have 36 characters, together with a dependency's alias" $v.name) }}
{{- end }}
{{- if or (gt (max $v.r $v.w) (int $v.n)) (gt (int $v.n) (int $v.replicas)) }}
{{- fail "r, w, n and replicas do not fit together; choose r and w up to n, and n up to replicas" }}
{{- end }}
{{- if and $v.encryption $v.redisPort }}
{{- fail "Redis clients cannot use this encryption; set redisPort=0, or encryption=false, which lets values and tokens cross the network in clear text" }}
{{- end }}
{{- if and $v.backup.schedule (eq (empty $v.backup.uri) (empty $v.backup.claim)) }}
{{- fail "a scheduled backup needs one place; set either backup.uri or backup.claim, and the other one to \"\"" }}
{{- end }}
{{- end }}

{{- define "dynamo-ray.digest" -}}
{{ print .Values.all .Chart.Version | sha256sum | trunc 12 }}
{{- end }}

{{- define "dynamo-ray.disks" -}}
{{ list .Values.storage.size .Values.storage.storageClass .Values.head.size .Values.head.storageClass | join "," }}
{{- end }}

{{/* Pods that may share a host take it as their zone, so that a key's copies avoid sharing one. */}}
{{- define "dynamo-ray.zones" -}}
{{ ternary "labels" "hosts" (and .Values.storage.readZones .Values.storage.onePerHost) }}
{{- end }}

{{- define "dynamo-ray.rayTokenSecret" -}}
{{ .Values.rayTokenSecret | default (print .Values.name "-ray") }}
{{- end }}

{{- define "dynamo-ray.metricsSecret" -}}
{{ .Values.metrics.tokenSecret | default (print .Values.name "-metrics") }}
{{- end }}
