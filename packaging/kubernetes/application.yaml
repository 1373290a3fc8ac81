# An application that joins the cluster of grapevine.yaml through an agent in each of its pods.
# Replace the `web` container with your own. Sidecars need Kubernetes 1.29 or later.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: web
spec:
  replicas: 2
  selector:
    matchLabels:
      app.kubernetes.io/name: web
  template:
    metadata:
      labels:
        app.kubernetes.io/name: web
    spec:
      automountServiceAccountToken: false
      # On SIGTERM the agent finishes its calls and leaves, which takes up to 30 s.
      terminationGracePeriodSeconds: 40
      securityContext:
        runAsNonRoot: true
        runAsUser: 65534
        # Both containers are in this group, which may use the control socket.
        fsGroup: 2000
        seccompProfile:
          type: RuntimeDefault
      initContainers:
        - name: grapevine
          # This makes it a sidecar, which joins before the application starts, and outlives it.
          restartPolicy: Always
          image: registry.example.org/grapevine:0.1.0
          args:
            - agent
            - --seed=grapevine-ready
            - --key-file=/etc/grapevine/cluster.keys
            - --listen=0.0.0.0:4444
            - --control-group=2000
            - --http=0.0.0.0:9100
            - --http-token-file=/etc/grapevine/http.token
          ports:
            - name: grapevine-http
              containerPort: 9100
          env:
            - name: GRAPEVINE_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            # The same as in grapevine.yaml.
            - name: GRAPEVINE_CLUSTER
              value: example.$(POD_NAMESPACE)
            # The seeds save the shared keys, so this agent doesn't have to.
            - name: GRAPEVINE_DATA_DIR
              value: ""
          startupProbe:
            exec:
              command: [grapevine, health]
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 1800
          # A pod that has moved fails this until its predecessor's crash is detected.
          livenessProbe:
            exec:
              command: [grapevine, health]
            periodSeconds: 10
            failureThreshold: 12
            timeoutSeconds: 5
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: secrets
              mountPath: /etc/grapevine
              readOnly: true
            - name: run
              mountPath: /run/grapevine
      containers:
        - name: web
          image: registry.example.org/grapevine:0.1.0
          # An IPv6 address needs brackets.
          command:
            - sh
            - -ec
            - |
              case $POD_IP in *:*) POD_IP="[$POD_IP]" ;; esac
              exec grapevine announce service/web "$POD_IP:8080"
          env:
            # This is where `attach` and the CLI find the agent.
            - name: GRAPEVINE_CONTROL
              value: /run/grapevine/control.sock
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
          securityContext:
            runAsUser: 1000
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
          volumeMounts:
            - name: run
              mountPath: /run/grapevine
      volumes:
        - name: secrets
          secret:
            secretName: grapevine
            defaultMode: 0440
        - name: run
          emptyDir: {}
