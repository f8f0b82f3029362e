# A small application: an Ingress in front of a StatefulSet whose pods keep their pages in volumes, a Job that delivers the first
# stock to each pod, and a CronJob that reports it. Every node has the image, a static busybox.
#
#   kubectl apply -f deploy/manifests/shop.yaml
#   curl -H 'Host: shop.example' http://127.0.0.1/       # or the address in `kubectl get ingress shop`
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: shop
spec:
  rules:
    - host: shop.example
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service: {name: shop, port: {name: http}}
---
apiVersion: v1
kind: Service
metadata:
  name: shop
spec:
  selector: {app: shop}
  ports:
    - {name: http, port: 80, targetPort: http}
---
# Gives each pod a name, also before it has stock and is ready.
apiVersion: v1
kind: Service
metadata:
  name: shop-pods
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector: {app: shop}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: shop
spec:
  serviceName: shop-pods
  replicas: 2
  podManagementPolicy: Parallel
  selector:
    matchLabels: {app: shop}
  template:
    metadata:
      labels: {app: shop}
    spec:
      terminationGracePeriodSeconds: 1
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: DoNotSchedule
          nodeTaintsPolicy: Honor
          labelSelector:
            matchLabels: {app: shop}
      containers:
        - name: web
          image: raftsman.local/pause:1
          command: ["/bin/busybox", "sh", "-c"]
          args:
            - |
              /bin/busybox nc -ll -p 9000 -e /bin/busybox sh -c 'read -r stock && echo "$stock" >/data/index.html && echo stored' &
              exec /bin/busybox httpd -f -p 8080 -h /data
          ports:
            - {name: http, containerPort: 8080}
            - {name: delivery, containerPort: 9000}
          readinessProbe:
            httpGet: {port: http}
            periodSeconds: 2
          volumeMounts:
            - {name: data, mountPath: /data}
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests: {storage: 10Mi}
---
# Only the Job may deliver.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: shop
spec:
  podSelector:
    matchLabels: {app: shop}
  ingress:
    - ports: [{port: http}]
    - ports: [{port: delivery}]
      from:
        - podSelector:
            matchLabels: {batch.kubernetes.io/job-name: shop-delivery}
---
apiVersion: batch/v1
kind: Job
metadata:
  name: shop-delivery
spec:
  template:
    spec:
      restartPolicy: OnFailure
      containers:
        - name: deliver
          image: raftsman.local/pause:1
          command: ["/bin/busybox", "sh", "-c"]
          args:
            - |
              for pod in shop-0 shop-1; do
                until echo '12 paddles in stock' | /bin/busybox nc -w 2 $pod.shop-pods 9000 | /bin/busybox grep stored; do
                  /bin/busybox sleep 1
                done
              done
---
apiVersion: batch/v1
kind: CronJob
metadata:
  name: shop-report
spec:
  schedule: "0 3 * * *"
  jobTemplate:
    spec:
      template:
        spec:
          restartPolicy: OnFailure
          containers:
            - name: report
              image: raftsman.local/pause:1
              command: ["/bin/busybox", "wget", "-q", "-O", "-", "http://shop/"]
