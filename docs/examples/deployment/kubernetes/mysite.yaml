# This manifest requires Kubernetes 1.29 or newer for its sidecar containers, and three worker
# nodes. Store the secrets before you apply it:
#
#   kubectl create secret generic mysite --from-literal=RAFTDJANGO_SECRET='...' --from-literal=SECRET_KEY='...'
#
# Remove the container `alerts` if your settings have no alert address, and `backups` if they have
# no BACKUPS. That container would exit with an error, and keep its pod from becoming ready.
#
# Don't run `kubectl delete -f mysite.yaml`, which also deletes the archive and the backups.

apiVersion: apps/v1
kind: StatefulSet
metadata: {name: mysite}
spec:
  replicas: 3                         # must match the settings, so don't use an autoscaler
  serviceName: mysite-raft
  podManagementPolicy: Parallel       # no pod becomes ready alone
  selector: {matchLabels: {app: mysite}}
  template:
    metadata: {labels: {app: mysite}}
    spec:
      terminationGracePeriodSeconds: 90
      shareProcessNamespace: true     # as process 1, a command would ignore SIGTERM
      securityContext:
        runAsNonRoot: true
        runAsUser: 1000
        runAsGroup: 1000
        fsGroup: 1000
        fsGroupChangePolicy: OnRootMismatch
      affinity:
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector: {matchLabels: {app: mysite}}
      initContainers:
        - name: raftnode
          restartPolicy: Always       # a sidecar: it starts first and stops last
          command: [python, manage.py, raftnode]
          image: &image registry.example.com/mysite:1
          env: &env
            - {name: HOME, value: /tmp}   # gunicorn keeps a socket there
            - {name: DJANGO_SETTINGS_MODULE, value: mysite.production}
            - name: RAFTDJANGO_NODE_ID
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            - name: RAFTDJANGO_SECRET
              valueFrom: {secretKeyRef: {name: mysite, key: RAFTDJANGO_SECRET}}
            - name: SECRET_KEY
              valueFrom: {secretKeyRef: {name: mysite, key: SECRET_KEY}}
          volumeMounts: &mounts
            - {name: data, mountPath: /srv/mysite/data}
            - {name: saved, mountPath: /archive, subPath: archive}
            - {name: saved, mountPath: /backup, subPath: backup}
            - {name: tmp, mountPath: /tmp}
          securityContext: &security
            readOnlyRootFilesystem: true
            allowPrivilegeEscalation: false
            capabilities: {drop: [ALL]}
          startupProbe:
            httpGet: {path: /raft/v1/health/ready, port: 7001}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 43200   # a day, to download a snapshot or to wait for a majority
          readinessProbe:
            httpGet: {path: /raft/v1/health/reads, port: 7001}
            periodSeconds: 2
            timeoutSeconds: 5
          livenessProbe:
            httpGet: {path: /raft/v1/health/live, port: 7001}
            timeoutSeconds: 10
            failureThreshold: 12
        - name: alerts
          restartPolicy: Always
          command: [python, manage.py, raftctl, alerts]
          image: *image
          env: *env
          volumeMounts: *mounts
          securityContext: *security
        - name: migrate               # stops a pod whose code or data is not safe to serve
          command: [sh, -c, "python manage.py check --deploy && python manage.py migrate --guarded --no-input"]
          image: *image
          env: *env
          volumeMounts: *mounts
          securityContext: *security
      containers:
        - name: web
          command: [gunicorn, mysite.wsgi, --preload, --workers=4, "--bind=0.0.0.0:8000", --timeout=60]
          image: *image
          env: *env
          volumeMounts: *mounts
          securityContext: *security
          readinessProbe:             # This check keeps some pod in the service in an outage.
            httpGet: {path: "/raft/health?fallback", port: 8000}
            periodSeconds: 2
            timeoutSeconds: 5
          lifecycle:                  # keeps serving until the ingress has removed the pod
            preStop: {exec: {command: [sleep, "10"]}}
        - name: backups
          command: [python, manage.py, raftctl, autobackup, --schedule]
          image: *image
          env: *env
          volumeMounts: *mounts
          securityContext: *security
      volumes:
        - {name: saved, persistentVolumeClaim: {claimName: mysite-saved}}
        - {name: tmp, emptyDir: {}}
  volumeClaimTemplates:
    - metadata: {name: data}
      spec:
        accessModes: [ReadWriteOnce]
        resources: {requests: {storage: 10Gi}}
---
apiVersion: v1
kind: PersistentVolumeClaim
metadata: {name: mysite-saved}
spec:
  storageClassName: shared            # replace this with a class that supports ReadWriteMany
  accessModes: [ReadWriteMany]
  resources: {requests: {storage: 100Gi}}
---
apiVersion: v1
kind: Service
metadata: {name: mysite-raft}
spec:
  clusterIP: None
  publishNotReadyAddresses: true      # a node becomes ready only by talking to the others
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
