apiVersion: apps/v1
kind: Deployment
metadata:
  name: shop
spec:
  replicas: {{ .Values.replicas }}
  selector:
    matchLabels: {app: shop}
  template:
    metadata:
      labels: {app: shop}
    spec:
      containers:
      - {name: shop, image: "shop:1"}
---
apiVersion: example.com/v1
kind: Hat
metadata:
  name: shop
spec:
  color: {{ .Values.color }}
{{- if .Values.service }}
---
apiVersion: v1
kind: Service
metadata:
  name: shop
spec:
  selector: {app: shop}
  ports:
  - port: 80
{{- end }}
