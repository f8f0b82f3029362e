# Keeps a compromised node from becoming an endpoint of any Service, such as that of a webhook, and from keeping pods off other nodes.
#
# A node can create mirror pods in every namespace. This policy rejects new ones with affinity, or with other labels than zone and region.
# It does not affect existing mirror pods, or protect a Service that selects only by these two labels.
# A static pod with labels then gets no mirror pod, and NetworkPolicies cannot select it. Add the nodes that need such pods to `trusted`.
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata:
  name: mirror-pod-labels
spec:
  matchConstraints:
    resourceRules:
      - {apiGroups: [""], apiVersions: [v1], operations: [CREATE], resources: [pods]}
  matchConditions:
    - name: from-a-node
      expression: request.userInfo.username.startsWith('system:node:')
  variables:
    - name: trusted
      expression: "[]" # For example "['server-1', 'server-2']".
  validations:
    # The API server copies the topology labels from the Node.
    - expression: |
        object.spec.nodeName in variables.trusted ||
          object.metadata.?labels.orValue({}).all(key, key in ['topology.kubernetes.io/zone', 'topology.kubernetes.io/region'])
      message: mirror pods of this node must not have labels
      reason: Forbidden
    - expression: object.spec.nodeName in variables.trusted || !has(object.spec.affinity)
      message: mirror pods of this node must not have affinity
      reason: Forbidden
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata:
  name: mirror-pod-labels
spec:
  policyName: mirror-pod-labels
  validationActions: [Deny]
