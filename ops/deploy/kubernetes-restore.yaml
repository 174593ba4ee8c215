# Restores a backup into a new volume for the pod cairn-0. The old volumes are not touched. Set the image and the archive below, and
# follow "Restore on Kubernetes" in deployment.md.
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: restored-cairn-0
  labels:
    app.kubernetes.io/name: cairn
spec:
  accessModes: [ReadWriteOnce]
  resources:
    requests:
      storage: 20Gi
---
apiVersion: batch/v1
kind: Job
metadata:
  name: cairn-restore
spec:
  # A second attempt would refuse the incomplete directory.
  backoffLimit: 0
  template:
    spec:
      restartPolicy: Never
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: restore
          image: cairn:0.4.0
          args:
            - restore
            # Add --at=TIME for an earlier restore point than the newest.
            - --from=s3://backups/prod
            # The rest are the flags of cairn-0.
            - --data-dir=/var/lib/cairn
            - --cluster-name=cairn
            - --peers=cairn-0.$(DOMAIN):7201,cairn-1.$(DOMAIN):7201,cairn-2.$(DOMAIN):7201
            - --advertise-host=cairn-0.$(DOMAIN)
            - --allow-anonymous
          # The AWS_* variables.
          envFrom:
            - secretRef:
                name: cairn-backup
          env:
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: DOMAIN
              value: cairn-peers.$(POD_NAMESPACE).svc
            - name: CAIRN_MEMORY__STORE_BYTES
              value: 512MiB
            - name: CAIRN_CLUSTER__SECRET
              valueFrom:
                secretKeyRef:
                  name: cairn
                  key: cluster-secret
          resources:
            requests:
              cpu: "1"
              memory: 1Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: restored
              mountPath: /var/lib/cairn
      volumes:
        - name: restored
          persistentVolumeClaim:
            claimName: restored-cairn-0
