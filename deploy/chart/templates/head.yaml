{{- include "dynamo-ray.values" . }}
{{- $name := .Values.name }}
{{- $labels := include "dynamo-ray.labels" (list . "head") }}
{{- $pods := list }}
{{- range until (int .Values.replicas) }}{{ $pods = append $pods (print $name "-" .) }}{{ end -}}
{{ include "dynamo-ray.role" (list . dict "head") }}
rules:
  - {apiGroups: [""], resources: [configmaps], resourceNames: [{{ $name }}-state], verbs: [get, patch]}
  - {apiGroups: [""], resources: [secrets], resourceNames: [{{ $name }}-tokens], verbs: [patch]}
  - {apiGroups: [""], resources: [pods], resourceNames: {{ toJson $pods }}, verbs: [get, delete]}
  - {apiGroups: [apps], resources: [statefulsets], resourceNames: [{{ $name | quote }}], verbs: [get]}
---
# The head is ready only once the store runs, and the storage pods must find it before that.
apiVersion: v1
kind: Service
metadata: {name: {{ $name }}-head}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {{ $labels }}
  ports: [{name: gcs, port: 6379}]
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}-head
  labels: {{ $labels }}
spec:
  serviceName: {{ $name }}-head
  # With the usual policy, an upgrade would not replace a pod that is not ready.
  podManagementPolicy: Parallel
  selector:
    matchLabels: {{ $labels }}
  template:
    metadata:
      {{- include "dynamo-ray.podMetadata" (list . "head") | nindent 6 }}
    spec:
      {{- include "dynamo-ray.pod" (dict "root" . "account" (include "dynamo-ray.account" (list . "head")) "usesApi" true "place" .Values.head) | nindent 6 }}
        - {name: shared-memory, emptyDir: {medium: Memory}}
      containers:
        - name: head
          {{- include "dynamo-ray.container" . | nindent 10 }}
            - {name: data, mountPath: /var/lib/dynamo_ray}
            - {name: shared-memory, mountPath: /dev/shm}
          {{- include "dynamo-ray.command" "head" | nindent 10 }}
          args: [{{ $name | quote }}, 7401-7499, --port=6379]
          env:
            {{- include "dynamo-ray.rayVariables" . | nindent 12 }}
            - {name: RAY_grpc_client_keepalive_time_ms, value: "0"}
            - {name: RAY_grpc_client_keepalive_timeout_ms, value: "3600000"}
            # The address in the cluster's profile may be that of an earlier pod.
            - {name: RAY_ADDRESS, value: auto}
            - {name: DYNAMO_RAY_HOME, value: /var/lib/dynamo_ray/.home}
          {{- include "dynamo-ray.resources" .Values.head | nindent 10 }}
          ports: [{name: gcs, containerPort: 6379}]
          readinessProbe: {exec: {command: [test, -e, /tmp/ready]}, periodSeconds: 5, timeoutSeconds: 15}
  volumeClaimTemplates:
    {{- include "dynamo-ray.disk" .Values.head | nindent 4 }}
