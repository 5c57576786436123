# A directory on the node without copies, as the target of backups.
apiVersion: v1
kind: PersistentVolume
metadata:
  name: backups
spec:
  accessModes: [ReadWriteOnce]
  capacity: {storage: 1Gi}
  local: {path: /srv/backups}
  nodeAffinity:
    required:
      nodeSelectorTerms:
        - matchExpressions:
            - {key: kubernetes.io/hostname, operator: In, values: [node-d]}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: backups
  namespace: sealblk-system
spec:
  accessModes: [ReadWriteOnce]
  resources: {requests: {storage: 1Gi}}
  storageClassName: ""
  volumeName: backups
