# Lets pods use only images from repositories to which tenants cannot push. A crafted image can disable containerd on a node.
#
# Edit `prefixes` first. End each with a slash. Names are compared as the pod has them, so `nginx` does not begin with `docker.io/`.
# Delete existing pods with other images: they can still pull new content. The namespace kube-system is exempt.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: trusted-images
spec:
  matchConstraints:
    namespaceSelector:
      matchExpressions:
        - {key: kubernetes.io/metadata.name, operator: NotIn, values: [kube-system]}
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE, UPDATE], resources: [pods, pods/ephemeralcontainers]}
  variables:
    - name: prefixes
      expression: "['registry.example.com/approved/']"
    # Two lists: the images of the new pod, and those of the old one.
    - name: images
      expression: |
        [object, oldObject].map(pod, pod == null ? [] :
          pod.spec.containers.map(c, c.image) +
          pod.spec.?initContainers.orValue([]).map(c, c.image) +
          pod.spec.?ephemeralContainers.orValue([]).map(c, c.image) +
          pod.spec.?volumes.orValue([]).filter(v, has(v.image)).map(v, v.image.reference))
  validations:
    - expression: |
        variables.images[0].all(image, variables.prefixes.exists(prefix, image.startsWith(prefix)) || image in variables.images[1])
      message: all images must be from a trusted repository
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: trusted-images
spec:
  policyName: trusted-images
  validationActions: [Deny]
