# The disks and the token for kuberay.yaml. Replace the token and the sizes, and apply this file first.
#
# `kubectl delete` OF THIS FILE, OR OF ITS NAMESPACE, DELETES THE DATA, unless the storage class has
# `reclaimPolicy: Retain`.

# The token without which nobody joins Ray: `openssl rand -hex 32`. Anybody who has it can run code.
apiVersion: v1
kind: Secret
metadata: {name: dynamo-ray-token}
type: Opaque
stringData: {auth_token: REPLACE-ME}
---
# A disk for each machine. Who has the disk has the machine's name, so each belongs to one worker
# group, and not to the cluster: it stays when kuberay.yaml is deleted. A storage class that binds at
# the first consumer (WaitForFirstConsumer) makes it in the zone of the pod; take local or zonal disks.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: dynamo-ray-m1}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Gi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: dynamo-ray-m2}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Gi}}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: dynamo-ray-m3}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 100Gi}}}
---
# What `start` writes where it runs, on the head: the cluster config with its secret (CLUSTER.json)
# and the profile. No keys and values.
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: dynamo-ray-head}
spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
