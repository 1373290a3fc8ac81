# A cluster of three agents. Build the image with packaging/container/Dockerfile, push it to your
# registry, and set `image` below. Then:
#
#     grapevine keygen --output cluster.keys
#     (umask 077; openssl rand -hex 24 > http.token)
#     kubectl create secret generic grapevine --from-file=cluster.keys --from-file=http.token
#     kubectl apply --filename packaging/kubernetes/grapevine.yaml
#     kubectl exec grapevine-0 -- grapevine members
#
# Secrets are mounted read-only, so to rotate the encryption key, edit cluster.keys in the Secret as
# described in docs/operations/KEY_ROTATION.md. The agents apply each step without a restart.
#
# If the pods span several availability zones, set GRAPEVINE_ZONE to keep most traffic within a
# zone. A pod can read its own labels, but not its node's. If your cluster copies
# topology.kubernetes.io/zone to pods (the PodTopologyLabelsAdmission feature), add this to `env`:
#
#     - name: GRAPEVINE_ZONE
#       valueFrom:
#         fieldRef:
#           fieldPath: metadata.labels['topology.kubernetes.io/zone']
#
# If your cluster doesn't copy the label, the variable is empty, which means no zone. In that case,
# run one StatefulSet per zone, each with a `nodeSelector` and a fixed GRAPEVINE_ZONE.
apiVersion: v1
kind: Service
metadata:
  name: grapevine
spec:
  # A headless service's name resolves to the addresses of all its pods.
  clusterIP: None
  # The first pod must find itself among its seeds to start the cluster and become ready.
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: grapevine
  ports:
    - name: gossip
      protocol: UDP
      port: 9000
---
# Only the pods that are ready. A new pod has to reach one of them, and applications join here.
apiVersion: v1
kind: Service
metadata:
  name: grapevine-ready
spec:
  clusterIP: None
  selector:
    app.kubernetes.io/name: grapevine
  ports:
    - name: gossip
      protocol: UDP
      port: 9000
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: grapevine
spec:
  serviceName: grapevine
  replicas: 3
  # Members can start in any order. Upgrades still replace one pod at a time.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      app.kubernetes.io/name: grapevine
  template:
    metadata:
      labels:
        app.kubernetes.io/name: grapevine
    spec:
      automountServiceAccountToken: false
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: grapevine
      # On SIGTERM the agent finishes its calls and leaves, which takes up to 30 s.
      terminationGracePeriodSeconds: 40
      securityContext:
        runAsNonRoot: true
        runAsUser: 65534
        runAsGroup: 65534
        # The Secret's files are owned by root and this group.
        fsGroup: 65534
        seccompProfile:
          type: RuntimeDefault
      containers:
        - name: grapevine
          image: registry.example.org/grapevine:0.1.0
          env:
            - name: GRAPEVINE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            # No other cluster may have this name. Before the first start, replace `example` with a
            # short name for your Kubernetes cluster.
            - name: GRAPEVINE_CLUSTER
              value: example.$(POD_NAMESPACE)
            - name: GRAPEVINE_DATA_DIR
              value: /var/lib/grapevine
            # If the pods have only IPv6 addresses, use "[::]" here and in GRAPEVINE_HTTP.
            - name: GRAPEVINE_BIND
              value: "0.0.0.0"
            # Naming two pods makes a pod with a new volume wait for the shared keys, even while DNS
            # lists no other pod. To start with a single replica, use only `grapevine`.
            - name: GRAPEVINE_SEED
              value: grapevine,grapevine-0.grapevine,grapevine-1.grapevine
            - name: GRAPEVINE_KEY_FILE
              value: /etc/grapevine/cluster.keys
            - name: GRAPEVINE_HTTP
              value: "0.0.0.0:9100"
            - name: GRAPEVINE_HTTP_TOKEN_FILE
              value: /etc/grapevine/http.token
            # `kubectl exec` inherits this variable, which is how the CLI finds the agent.
            - name: GRAPEVINE_CONTROL
              value: /run/grapevine/control.sock
            - name: TMPDIR
              value: /run/grapevine
          ports:
            - name: gossip
              protocol: UDP
              containerPort: 9000
            - name: http
              containerPort: 9100
          # A rollout stalls if its pods can't talk to the ready ones, even if they can talk to each
          # other. While no pod is ready, any peer will do, and a single replica needs none.
          startupProbe:
            exec:
              command:
                - sh
                - -ec
                - |
                  grapevine health
                  if getent ahosts grapevine-ready > /dev/null; then
                    grapevine join --timeout 3s grapevine-ready
                  elif [ "$(getent ahosts grapevine | grep -c DGRAM)" != 1 ]; then
                    grapevine health | grep -x joined
                  fi
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 1800
          # A pod is ready once it has received the cluster's state, and holds its name. /health
          # needs no token.
          readinessProbe:
            httpGet:
              path: /health
              port: http
            periodSeconds: 2
          # This fails if the agent hangs, or while another member has its name. A pod that has moved
          # only gets its name once its predecessor's crash is detected, so allow two minutes.
          livenessProbe:
            httpGet:
              path: /health
              port: http
            periodSeconds: 10
            failureThreshold: 12
            timeoutSeconds: 5
          # Request more memory if the maps are large, because every member holds all of them.
          resources:
            requests:
              cpu: 50m
              memory: 64Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          # Don't use `subPath`, or updates to the Secret won't reach the agent.
          volumeMounts:
            - name: secrets
              mountPath: /etc/grapevine
              readOnly: true
            - name: run
              mountPath: /run/grapevine
            - name: data
              mountPath: /var/lib/grapevine
      volumes:
        - name: secrets
          secret:
            secretName: grapevine
            # The agent rejects a world-readable key file.
            defaultMode: 0440
        - name: run
          emptyDir: {}
  # The shared keys survive here even if all pods are deleted at once.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 1Gi
---
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: grapevine
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: grapevine
