# Commands and abbreviations for the cases. $CASE is the name of the case and of its namespace.
set -euo pipefail

CONTAINERS='containers: [{name: c, image: one}]'
TEMPLATE="template: {metadata: {labels: {app: web}}, spec: {$CONTAINERS}}"
JOB_TEMPLATE="template: {spec: {restartPolicy: Never, $CONTAINERS}}"
SELECTOR='selector: {matchLabels: {app: web}}'
SIZE='accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}'
READY='phase: Running, conditions: [{type: Ready, status: "True", lastTransitionTime: "2020-01-01T00:00:00Z"}]'

kubectl() { "$KUBECTL" --namespace "$CASE" "$@"; }

# create API_VERSION KIND NAME [FIELDS [METADATA]]
create() {
  printf 'apiVersion: %s\nkind: %s\nmetadata: {name: %s, %s}\n<<: {%s}\n' "$1" "$2" "$3" "${5:-}" "${4:-}" |
    kubectl create --validate=false -f -
}

# change KIND/NAME FIELDS
change() { kubectl patch "$1" --type merge -p "# YAML"$'\n'"{$2}" "${@:3}"; }

# status KIND/NAME FIELDS
status() { change "$1" "status: {$2}" --subresource status; }

# delete KIND/NAME [FLAGS]
delete() { kubectl delete --wait=false "$@"; }

# uid KIND/NAME
uid() { kubectl get "$1" -o 'jsonpath={.metadata.uid}'; }

# pending [FLAGS]: prints one pod that is Pending.
pending() { kubectl get pods --field-selector status.phase=Pending -o 'jsonpath=pod/{.items[0].metadata.name}' "$@"; }
