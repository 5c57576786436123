# Backs up the PVCs of all namespaces with the label sealblk.io/backup=true, and checks and prunes their backups. The
# Secret sealblk-backup has the TARGET and the credentials for it.
apiVersion: batch/v1
kind: CronJob
metadata:
  name: sealblk-backup
  namespace: sealblk-system
  labels:
    app.kubernetes.io/name: sealblk
    app.kubernetes.io/component: backup
spec:
  schedule: "0 2 * * *"
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: 2
      # A job that hangs must not keep the next one from starting. The next job does not send the stored pieces again.
      activeDeadlineSeconds: 82800
      template:
        metadata:
          labels:
            app.kubernetes.io/name: sealblk
            app.kubernetes.io/component: backup
        spec:
          restartPolicy: Never
          serviceAccountName: sealblk-backup
          enableServiceLinks: false
          nodeSelector:
            kubernetes.io/os: linux
          securityContext:
            runAsNonRoot: true
            runAsUser: 65532
            runAsGroup: 65532
            fsGroup: 65532
            fsGroupChangePolicy: OnRootMismatch
            seccompProfile:
              type: RuntimeDefault
          initContainers:
            - name: certificate
              image: sealblk:0.10.0
              command: [sealblk]
              args: [tls, request, /tls, --name=sealblk-csi, --once]
              securityContext: &confined
                allowPrivilegeEscalation: false
                readOnlyRootFilesystem: true
                capabilities:
                  drop: [ALL]
              volumeMounts:
                - {name: tls, mountPath: /tls}
          containers:
            - name: sealblk
              image: sealblk:0.10.0
              command: [sealblk]
              args:
                - backup
                - pvcs
                - $(TARGET)
                - --keep-daily=7
                - --keep-weekly=4
                - --verify=30d
                - --expire=off
                - --tls-cert=/tls/tls.crt
                - --tls-key=/tls/tls.key
                - --tls-ca=/tls/ca.crt
              envFrom:
                - secretRef: {name: sealblk-backup}
              # There is no limit, because the memory of a backup grows with the size of the volume.
              resources:
                requests: {cpu: 100m, memory: 128Mi}
              securityContext: *confined
              volumeMounts:
                - {name: tls, mountPath: /tls, readOnly: true}
                - {name: sockets, mountPath: /tmp}
                - {name: lists, mountPath: /var/tmp}
          volumes:
            - name: tls
              emptyDir: {medium: Memory}
            - name: sockets
              emptyDir: {medium: Memory}
            - name: lists
              emptyDir: {}
