apiVersion: batch/v1
kind: Job
metadata:
  name: shop-prepare
  annotations:
    helm.sh/hook: pre-install,pre-upgrade
    helm.sh/hook-delete-policy: hook-succeeded
spec:
  template:
    spec:
      restartPolicy: Never
      containers:
      - {name: prepare, image: "exit:0"}
---
apiVersion: v1
kind: Pod
metadata:
  name: shop-test
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: hook-succeeded,hook-failed
spec:
  restartPolicy: Never
  containers:
  - {name: test, image: {{ quote .Values.testImage }}}
