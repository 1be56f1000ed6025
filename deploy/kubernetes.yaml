# A three-node cluster. It needs the image of deploy/Dockerfile and the Secret `keypact`; see docs/operate/deploying.md.
# Generated from deploy/helm/keypact by `UPDATE=1 cargo xtask e2e -- -m long -k generated`.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: "keypact"
spec:
  maxUnavailable: 1
  selector:
    matchLabels: {app.kubernetes.io/name: "keypact"}
---
apiVersion: v1
kind: Service
metadata:
  name: keypact-peers
spec:
  clusterIP: None
  # Nodes must find each other to become ready.
  publishNotReadyAddresses: true
  selector: {app.kubernetes.io/name: "keypact"}
  ports:
    - {name: peer, port: 7101}
---
apiVersion: v1
kind: Service
metadata:
  name: "keypact"
spec:
  selector: {app.kubernetes.io/name: "keypact"}
  ports:
    - {name: client, port: 6379, targetPort: client}
    - {name: admin, port: 7201, targetPort: admin}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: "keypact"
spec:
  serviceName: keypact-peers
  replicas: 3
  # No node is ready before a majority runs.
  podManagementPolicy: Parallel
  minReadySeconds: 10
  selector:
    matchLabels: {app.kubernetes.io/name: "keypact"}
  template:
    metadata:
      labels: {app.kubernetes.io/name: "keypact"}
    spec:
      # Service links would add KEYPACT_ variables that are no settings.
      enableServiceLinks: false
      automountServiceAccountToken: false
      securityContext:
        runAsNonRoot: true
        runAsUser: 10001
        runAsGroup: 10001
        fsGroup: 10001
        fsGroupChangePolicy: OnRootMismatch
        seccompProfile: {type: RuntimeDefault}
      # The preStop hook's wait, and a minute to stop.
      terminationGracePeriodSeconds: 300
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {app.kubernetes.io/name: "keypact"}
      containers:
        - name: keypact
          image: "keypact:0.1.2"
          args:
            - serve
            - --dir=/data/node
            - --advertise=$(POD_NAME).keypact-peers:7001
            - --bootstrap
            - --join=keypact-0.keypact-peers:7001,keypact-1.keypact-peers:7001,keypact-2.keypact-peers:7001
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef: {fieldPath: metadata.name}
            - name: KEYPACT_HOST
              valueFrom:
                fieldRef: {fieldPath: spec.nodeName}
            - name: KEYPACT_PASSWORD
              valueFrom:
                secretKeyRef: {name: "keypact", key: password}
            - name: KEYPACT_JOIN_TOKEN
              valueFrom:
                secretKeyRef: {name: "keypact", key: join-token}
            # The memory limit must be at least 1.5 times this plus 256 MiB.
            - {name: KEYPACT_MAXMEMORY, value: "1gb"}
            - {name: KEYPACT_SENTINEL_NAMES, value: "mymaster"}
          ports:
            - {name: client, containerPort: 7001}
            - {name: peer, containerPort: 7101}
            - {name: admin, containerPort: 7201}
          # HTTP starts after joining and log replay.
          startupProbe:
            httpGet: {path: /health, port: admin, scheme: HTTP}
            periodSeconds: 2
            failureThreshold: 450
          livenessProbe:
            httpGet: {path: /health, port: admin, scheme: HTTP}
            timeoutSeconds: 5
          readinessProbe:
            httpGet: {path: /ready, port: admin, scheme: HTTP}
            periodSeconds: 2
            timeoutSeconds: 3
          lifecycle:
            preStop:
              exec:
                # The hook logs in as the built-in user, since `default` may be off or have another password.
                command:
                  - sh
                  - -c
                  - KEYPACT_USER=keypact-operator KEYPACT_PASSWORD=$(keypact operator-password --dir=/data/node) exec keypact node can-stop --wait=240 --allow-unreplicated
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: "1"
              memory: 2Gi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities: {drop: [ALL]}
          volumeMounts:
            - {name: data, mountPath: /data}
            - {name: tmp, mountPath: /tmp}
      volumes:
        # For the temporary files of `keypact import`. It has no size limit, since exceeding one would evict the pod.
        - name: tmp
          emptyDir: {}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Gi}
