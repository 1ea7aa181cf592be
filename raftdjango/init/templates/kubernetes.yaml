# Three nodes under "raftdjango run". For the steps, run: raftdjango help guides/kubernetes
# Don't add a liveness probe on the HTTP port, because a pod that refuses to serve still votes.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: ${name}}
spec:
  replicas: 3
  serviceName: ${name}-raft
  podManagementPolicy: Parallel       # No pod becomes ready alone.
  selector: {matchLabels: {app: ${name}}}
  template:
    metadata: {labels: {app: ${name}}}
    spec:
      enableServiceLinks: false
      terminationGracePeriodSeconds: 90
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app: ${name}}}
      containers:
        - name: ${name}
          image: ${image}
          envFrom: [{secretRef: {name: ${name}}}]
          env:
            - name: RAFTDJANGO_PEERS
              value: ${name}-0.${name}-raft,${name}-1.${name}-raft,${name}-2.${name}-raft
            - name: RAFTDJANGO_LINGER_S  # Keep this well below the grace period.
              value: "60"
          ports:
            - {name: http, containerPort: ${port}}
            - {name: raft, containerPort: 7001}
          resources:                  # A large project or more workers will need more memory.
            requests: {cpu: 250m, memory: 1Gi}
            limits: {memory: 1Gi}     # A CPU limit would also delay the node's heartbeats.
          volumeMounts: [{name: data, mountPath: /data}]
          readinessProbe:             # This check keeps some pod in the service in an outage.
            httpGet: {path: "/raft/health?fallback", port: ${port}}
            periodSeconds: 2
            timeoutSeconds: 5
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
---
apiVersion: v1
kind: Service
metadata: {name: ${name}-raft}
spec:
  clusterIP: None
  publishNotReadyAddresses: true      # A node becomes ready only by talking to the others.
  selector: {app: ${name}}
  ports: [{name: raft, port: 7001}]
---
apiVersion: v1
kind: Service
metadata: {name: ${name}}
spec:
  selector: {app: ${name}}
  ports: [{name: http, port: 80, targetPort: ${port}}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: ${name}}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: ${name}}}
