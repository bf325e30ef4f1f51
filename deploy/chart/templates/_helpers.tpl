{{/* The labels of one part of the store: include "store.labels" (list . "head") */}}
{{- define "store.labels" -}}
{app.kubernetes.io/name: dynamo-ray, app.kubernetes.io/instance: {{ (first .).Release.Name | quote }}, app.kubernetes.io/component: {{ last . }}}
{{- end }}

{{/* What every pod has. With store.container, it passes Pod Security `restricted`. */}}
{{- define "store.pod" -}}
enableServiceLinks: false
imagePullSecrets: {{ toJson .Values.imagePullSecrets }}
securityContext:
  runAsUser: 1000
  runAsNonRoot: true
  seccompProfile: {type: RuntimeDefault}
  fsGroup: 1000
  # Otherwise each mount would open the file with the cluster's secret to the group.
  fsGroupChangePolicy: OnRootMismatch
{{- end }}

{{/* What every container has. */}}
{{- define "store.container" -}}
image: {{ required "image is empty; build one from deploy/Dockerfile, and pass --set image=…" .Values.image | quote }}
imagePullPolicy: {{ .Values.imagePullPolicy }}
securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
terminationMessagePolicy: FallbackToLogsOnError
{{- end }}

{{/* The command of a container that runs dynamo_ray/cluster/kubernetes/ROLE.py. */}}
{{- define "store.command" -}}
command: [tini, --, python, -m, dynamo_ray.cluster.kubernetes, {{ . }}]
{{- end }}

{{- define "store.rayTokenSecret" -}}
{{ .Values.rayTokenSecret | default (printf "%s-ray" .Release.Name) }}
{{- end }}

{{- define "store.metricsSecret" -}}
{{ .Values.metrics.tokenSecret | default (printf "%s-metrics" .Release.Name) }}
{{- end }}

{{/* Ray's variables for the head and the storage pods. cluster.yaml gives the reasons. */}}
{{- define "store.rayVariables" -}}
- {name: RAY_AUTH_MODE, value: token}
- {name: RAY_AUTH_TOKEN, valueFrom: {secretKeyRef: {name: {{ include "store.rayTokenSecret" . | quote }}, key: token}}}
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

{{/* The variable with a token of the store: include "store.token" (list . "read-only-token") */}}
{{- define "store.token" -}}
{name: DYNAMO_RAY_TOKEN, valueFrom: {secretKeyRef: {name: {{ (first .).Release.Name }}-tokens, key: {{ last . }}}}}
{{- end }}

{{/* The disk of the head or of a storage pod: include "store.disk" .Values.head */}}
{{- define "store.disk" -}}
- metadata: {name: data}
  spec:
    accessModes: [ReadWriteOnce]
    resources: {requests: {storage: {{ .size }}}}
    {{- with .storageClass }}
    storageClassName: {{ . | quote }}
    {{- end }}
{{- end }}

{{/* A memory limit above the request would make the pod the first to be killed. */}}
{{- define "store.resources" -}}
resources: {requests: {cpu: {{ .cpu | quote }}, memory: {{ .memory }}}, limits: {memory: {{ .memory }}}}
{{- end }}

{{- define "store.digest" -}}
{{ list .Values .Chart.Version | toJson | sha256sum | trunc 12 }}
{{- end }}

{{- define "store.disks" -}}
{{ list .Values.storage.size .Values.storage.storageClass .Values.head.size .Values.head.storageClass | join "," }}
{{- end }}

{{/* Pods that may share a host take it as their zone, so that a key's copies avoid sharing one. */}}
{{- define "store.zones" -}}
{{ ternary "labels" "hosts" (and .Values.storage.readZones .Values.storage.onePerHost) }}
{{- end }}

{{/* The rules between values, which the schema cannot state. */}}
{{- define "store.check" -}}
{{- $v := .Values }}
{{- if or (gt (len .Release.Name) 36) (not (regexMatch "^[a-z]([-a-z0-9]*[a-z0-9])?$" .Release.Name)) }}
{{- fail "the release's name cannot name a Service; use at most 36 letters, digits and '-', and begin with a letter" }}
{{- end }}
{{- if or (gt (max $v.r $v.w) (int $v.n)) (gt (int $v.n) (int $v.replicas)) }}
{{- fail "r, w, n and replicas do not fit together; choose r and w up to n, and n up to replicas" }}
{{- end }}
{{- if and $v.encryption $v.redisPort }}
{{- fail "Redis clients cannot use this encryption; set redisPort=0, or encryption=false, which lets values and tokens cross the network in clear text" }}
{{- end }}
{{- if and $v.backup.schedule (eq (empty $v.backup.uri) (empty $v.backup.claim)) }}
{{- fail "a scheduled backup needs one place; set either backup.uri or backup.claim" }}
{{- end }}
{{- end }}
