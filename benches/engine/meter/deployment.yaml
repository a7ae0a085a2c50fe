apiVersion: apps/v1
kind: Deployment
metadata:
  name: checkout-NUMBER
  namespace: storefront
  uid: 7c1f52e9-03ab-4d68-9b27-e5a0NUMBER
  labels:
    app.kubernetes.io/name: checkout
    app.kubernetes.io/part-of: storefront
    app.kubernetes.io/version: 2.14.3
spec:
  replicas: 3
  revisionHistoryLimit: 10
  selector:
    matchLabels:
      app.kubernetes.io/name: checkout
  strategy:
    type: RollingUpdate
    rollingUpdate:
      maxSurge: 25%
      maxUnavailable: 0
  template:
    metadata:
      annotations:
        checksum/config: 9f2b6c41d07e83a5f19c4be2706d58a3c1e94f7b20d6a85c3e71b9f4NUMBER
        prometheus.io/port: "9102"
      labels:
        app.kubernetes.io/name: checkout
    spec:
      serviceAccountName: checkout
      terminationGracePeriodSeconds: 45
      containers:
        - name: server
          image: registry.example.com/storefront/checkout:v2.14.3
          args:
            - --listen=0.0.0.0:8080
            - --log-format=json
            - --payment-timeout=2500ms
          env:
            - name: DATABASE_URL
              valueFrom:
                secretKeyRef:
                  name: checkout-database
                  key: url
            - name: INVENTORY_ENDPOINT
              value: https://inventory.warehouse.svc.cluster.local:8443
          ports:
            - name: http
              containerPort: 8080
          readinessProbe:
            httpGet:
              path: /readyz
              port: http
            periodSeconds: 5
          resources:
            requests:
              cpu: 250m
              memory: 384Mi
            limits:
              memory: 768Mi
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            runAsUser: 10001
          volumeMounts:
            - name: config
              mountPath: /etc/checkout
      volumes:
        - name: config
          configMap:
            name: checkout-NUMBER
