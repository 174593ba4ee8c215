# Three nodes on three Kubernetes nodes. Set the image below, then:
#
#   kubectl create secret generic cairn --from-literal=cluster-secret="$(openssl rand -hex 32)"
#   kubectl apply -f kubernetes.yaml
#
# After a later change, apply it and run ./kubernetes-update, which restarts one pod at a time.
#
# Clients need no credentials. The NetworkPolicy admits only pods of this namespace with the label cairn-client=true.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: cairn
  labels:
    app.kubernetes.io/name: cairn
spec:
  serviceName: cairn-peers
  replicas: 3
  # No node is ready until all three run, so the default policy would never start the second pod.
  podManagementPolicy: Parallel
  # With that policy, a rolling update ignores the disruption budget, and can stop a second pod while one is down.
  updateStrategy:
    type: OnDelete
  # A restore deletes the StatefulSet, and needs its volumes to stay.
  persistentVolumeClaimRetentionPolicy:
    whenDeleted: Retain
    whenScaled: Retain
  selector:
    matchLabels:
      app.kubernetes.io/name: cairn
  template:
    metadata:
      labels:
        app.kubernetes.io/name: cairn
    spec:
      # Service links would add CAIRN_* variables, which is the prefix of the settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      # A node drains for up to 13 s.
      terminationGracePeriodSeconds: 30
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile:
          type: RuntimeDefault
      affinity:
        podAntiAffinity:
          # Two pods on one machine would lose the quorum with it. Remove this rule to try Cairn on a single machine.
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels:
                  app.kubernetes.io/name: cairn
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              podAffinityTerm:
                topologyKey: topology.kubernetes.io/zone
                labelSelector:
                  matchLabels:
                    app.kubernetes.io/name: cairn
      containers:
        - name: cairn
          # Build it from ops/deploy/Dockerfile and push it to your registry.
          image: cairn:0.4.0
          args:
            - node
            - --data-dir=/var/lib/cairn
            - --cluster-name=cairn
            - --peers=cairn-0.$(DOMAIN):7201,cairn-1.$(DOMAIN):7201,cairn-2.$(DOMAIN):7201
            - --advertise-host=$(POD_NAME).$(DOMAIN)
            - --allow-anonymous
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: DOMAIN
              value: cairn-peers.$(POD_NAMESPACE).svc
            # Half of the memory request. Without a memory limit, the default would follow the machine's memory.
            - name: CAIRN_MEMORY__STORE_BYTES
              value: 512MiB
            - name: CAIRN_CLUSTER__SECRET
              valueFrom:
                secretKeyRef:
                  name: cairn
                  key: cluster-secret
          ports:
            - name: client
              containerPort: 7101
            - name: peer
              containerPort: 7201
            - name: http
              containerPort: 7301
          # /livez also succeeds while a node waits for its peers, replays its log or replaces itself. A restart would help none
          # of these. With TLS, add `scheme: HTTPS` to both probes.
          livenessProbe:
            httpGet:
              path: /livez
              port: http
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # /readyz succeeds once the node has caught up, so updates and drains wait for that.
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 5
            timeoutSeconds: 3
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
            - name: data
              mountPath: /var/lib/cairn
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 20Gi
---
# Gives each pod its DNS name. The nodes must find each other before any of them is ready.
apiVersion: v1
kind: Service
metadata:
  name: cairn-peers
  labels:
    app.kubernetes.io/name: cairn
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: cairn
  ports:
    - name: peer
      port: 7201
      targetPort: peer
---
# The clients' endpoint. It includes pods that are not ready: with nearly full disks none is, yet reads and deletions must work.
apiVersion: v1
kind: Service
metadata:
  name: cairn
  labels:
    app.kubernetes.io/name: cairn
spec:
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: cairn
  ports:
    - name: client
      port: 7101
      targetPort: client
    - name: http
      port: 7301
      targetPort: http
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: cairn
  labels:
    app.kubernetes.io/name: cairn
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: cairn
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: cairn
  labels:
    app.kubernetes.io/name: cairn
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: cairn
  policyTypes: [Ingress]
  ingress:
    - from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: cairn
    - from:
        - podSelector:
            matchLabels:
              cairn-client: "true"
      ports:
        - port: client
        - port: http
    # For Prometheus.
    - from:
        - namespaceSelector:
            matchLabels:
              cairn-monitoring: "true"
      ports:
        - port: http
