# Three nodes under "raftdjango run". For the steps, run: raftdjango help guides/kubernetes
# Don't add a liveness probe on the HTTP port, because a pod that refuses to serve still votes.
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: mysite}
spec:
  replicas: 3
  serviceName: mysite-raft
  podManagementPolicy: Parallel       # No pod becomes ready alone.
  selector: {matchLabels: {app: mysite}}
  template:
    metadata: {labels: {app: mysite}}
    spec:
      enableServiceLinks: false
      terminationGracePeriodSeconds: 90
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app: mysite}}
      containers:
        - name: mysite
          image: registry.example.com/mysite:1
          envFrom: [{secretRef: {name: mysite}}]
          env:
            - name: RAFTDJANGO_PEERS
              value: mysite-0.mysite-raft,mysite-1.mysite-raft,mysite-2.mysite-raft
            - name: RAFTDJANGO_LINGER_S  # Keep this well below the grace period.
              value: "60"
          ports:
            - {name: http, containerPort: 8000}
            - {name: raft, containerPort: 7001}
          resources:                  # A large project or more workers will need more memory.
            requests: {cpu: 250m, memory: 1Gi}
            limits: {memory: 1Gi}     # A CPU limit would also delay the node's heartbeats.
          volumeMounts: [{name: data, mountPath: /data}]
          readinessProbe:             # This check keeps some pod in the service in an outage.
            httpGet: {path: "/raft/health?fallback", port: 8000}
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
metadata: {name: mysite-raft}
spec:
  clusterIP: None
  publishNotReadyAddresses: true      # A node becomes ready only by talking to the others.
  selector: {app: mysite}
  ports: [{name: raft, port: 7001}]
---
apiVersion: v1
kind: Service
metadata: {name: mysite}
spec:
  selector: {app: mysite}
  ports: [{name: http, port: 80, targetPort: 8000}]
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata: {name: mysite}
spec:
  maxUnavailable: 1
  selector: {matchLabels: {app: mysite}}
