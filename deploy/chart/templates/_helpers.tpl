{{/* The labels of one part of the store: include "dynamo-ray.labels" (list . "head") */}}
{{- define "dynamo-ray.labels" -}}
{app.kubernetes.io/name: dynamo-ray, app.kubernetes.io/instance: {{ (first .).Values.name | quote }}, app.kubernetes.io/component: {{ last . }}}
{{- end }}

{{/* The labels and annotations of a part's pods: include "dynamo-ray.podMetadata" (list . "head") */}}
{{- define "dynamo-ray.podMetadata" -}}
{{- $v := (first .).Values -}}
labels: {{ merge (print "own: " (include "dynamo-ray.labels" .) | fromYaml).own $v.podLabels | toJson }}
{{- with $v.podAnnotations }}
annotations: {{ toJson . }}
{{- end }}
{{- end }}

{{/*
The fields of the first map, with those of the second in their place. A null removes a field, unless
the third argument is true: a security context keeps its nulls until they meet the chart's fields.
*/}}
{{- define "dynamo-ray.replaced" -}}
{{- $fields := deepCopy (first .) }}
{{- range $name, $value := index . 1 }}
{{- $_ := set $fields $name $value }}
{{- if and (kindIs "invalid" $value) (not (last $)) }}{{ $_ := unset $fields $name }}{{ end }}
{{- end }}
{{- toJson $fields }}
{{- end }}

{{/*
What every pod has. With dynamo-ray.container, it passes Pod Security `restricted`. It ends with the
volumes, so that more can follow. The arguments:

  root        the chart's context
  account     its service account, if it is not the namespace's default
  usesApi     whether it gets the token of that account
  place       the values with its own nodeSelector and tolerations
  affinity    instead of the value of that name
*/}}
{{- define "dynamo-ray.pod" -}}
{{- $v := .root.Values }}
{{- $place := .place | default dict }}
{{- /* With another fsGroupChangePolicy, each mount would open the cluster's secret to the group. */}}
{{- $context := dict "runAsNonRoot" true "seccompProfile" (dict "type" "RuntimeDefault") "fsGroupChangePolicy" "OnRootMismatch" }}
{{- /* OpenShift assigns the ids, and refuses others. */}}
{{- if not (.root.Capabilities.APIVersions.Has "security.openshift.io/v1") }}
{{- $_ := merge $context (dict "runAsUser" 1000 "fsGroup" 1000) }}
{{- end -}}
enableServiceLinks: false
imagePullSecrets: {{ toJson $v.imagePullSecrets }}
securityContext: {{ include "dynamo-ray.replaced" (list $context $v.podSecurityContext false) }}
{{- with .account | default $v.serviceAccountName }}
serviceAccountName: {{ . | quote }}
{{- end }}
automountServiceAccountToken: {{ .usesApi | default false }}
nodeSelector: {{ include "dynamo-ray.replaced" (list $v.nodeSelector ($place.nodeSelector | default dict) false) }}
tolerations: {{ concat $v.tolerations ($place.tolerations | default list) | default list | toJson }}
{{- with .affinity | default $v.affinity }}
affinity: {{ toJson . }}
{{- end }}
{{- with $v.topologySpreadConstraints }}
topologySpreadConstraints: {{ toJson . }}
{{- end }}
{{- with $v.priorityClassName }}
priorityClassName: {{ . | quote }}
{{- end }}
volumes:
  - {name: home, emptyDir: {medium: Memory}}
  {{- if $v.securityContext.readOnlyRootFilesystem }}
  - {name: tmp, emptyDir: {}}
  {{- end }}
{{- end }}

{{/* What every container has. It ends with the volume mounts, so that more can follow. */}}
{{- define "dynamo-ray.container" -}}
{{- $context := dict "allowPrivilegeEscalation" false "capabilities" (dict "drop" (list "ALL")) -}}
image: {{ required "image is empty; build one from deploy/Dockerfile, and pass --set image=…" .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
securityContext: {{ include "dynamo-ray.replaced" (list $context .Values.securityContext false) }}
terminationMessagePolicy: FallbackToLogsOnError
volumeMounts:
  - {name: home, mountPath: /home/ray/.dynamo_ray}
  {{- if .Values.securityContext.readOnlyRootFilesystem }}
  - {name: tmp, mountPath: /tmp}
  {{- end }}
{{- end }}

{{/* The command of a container that runs dynamo_ray/cluster/kubernetes/ROLE.py. */}}
{{- define "dynamo-ray.command" -}}
command: [tini, --, python, -m, dynamo_ray.cluster.kubernetes, {{ . }}]
{{- end }}

{{/* The service account of a part that uses the API: include "dynamo-ray.account" (list . "head") */}}
{{- define "dynamo-ray.account" -}}
{{ (first .).Values.serviceAccountName | default (print (first .).Values.name "-" (last .)) }}
{{- end }}

{{/*
That account with its role, whose rules must follow. The arguments are the chart's context, the
annotations and the part.
*/}}
{{- define "dynamo-ray.role" -}}
{{- $root := first . }}
{{- $name := print $root.Values.name "-" (last .) }}
{{- $metadata := dict "name" $name "annotations" (index . 1) | toJson }}
{{- if not $root.Values.serviceAccountName -}}
apiVersion: v1
kind: ServiceAccount
metadata: {{ $metadata }}
---
{{ end -}}
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: {{ $metadata }}
roleRef: {apiGroup: rbac.authorization.k8s.io, kind: Role, name: {{ $name }}}
subjects: [{kind: ServiceAccount, name: {{ include "dynamo-ray.account" . | quote }}, namespace: {{ $root.Release.Namespace | quote }}}]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: {{ $metadata }}
{{- end }}

{{/* Ray's variables for the head and the storage pods. cluster.yaml gives the reasons. */}}
{{- define "dynamo-ray.rayVariables" -}}
- {name: RAY_AUTH_MODE, value: token}
- {name: RAY_AUTH_TOKEN, valueFrom: {secretKeyRef: {name: {{ include "dynamo-ray.rayTokenSecret" . | quote }}, key: token}}}
- {name: RAY_gcs_rpc_server_reconnect_timeout_s, value: "86400"}
- {name: RAY_gcs_rpc_server_connect_timeout_s, value: "60"}
- {name: RAY_health_check_timeout_ms, value: "600000"}
# A node keeps its disk, so there is nothing to drain.
- {name: RAY_GRACEFUL_SHUTDOWN_DRAIN_TIMEOUT_S, value: "0"}
# On a busy host, Ray's usual 30 s would make the pod restart again and again.
- {name: RAY_raylet_start_wait_time_s, value: "120"}
# Ray would otherwise log kilobytes of statistics a minute, and start workers that no member can use.
- {name: RAY_event_stats_print_interval_ms, value: "86400000"}
- {name: RAY_enable_worker_prestart, value: "0"}
{{- end }}

{{/* The variable with a token of the store: include "dynamo-ray.token" (list . "read-only-token") */}}
{{- define "dynamo-ray.token" -}}
{name: DYNAMO_RAY_TOKEN, valueFrom: {secretKeyRef: {name: {{ (first .).Values.name }}-tokens, key: {{ last . }}}}}
{{- end }}

{{/* The disk of the head or of a storage pod: include "dynamo-ray.disk" .Values.head */}}
{{- define "dynamo-ray.disk" -}}
- metadata: {name: data}
  spec:
    accessModes: [ReadWriteOnce]
    resources: {requests: {storage: {{ .size }}}}
    {{- with .storageClass }}
    storageClassName: {{ . | quote }}
    {{- end }}
{{- end }}

{{/* A memory limit above the request would make the pod the first to be killed. */}}
{{- define "dynamo-ray.resources" -}}
resources: {requests: {cpu: {{ .cpu | quote }}, memory: {{ .memory }}}, limits: {memory: {{ .memory }}}}
{{- end }}
