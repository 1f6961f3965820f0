#!/bin/sh
# Replaces the outdated pods of a region by evicting them. The API server refuses an eviction that the disruption
# budget does not allow, so no ready pod stops while another one is down. It can be interrupted and run again.
# The budget also protects pods that serve nothing once two are down, so those are deleted.
set -eu
[ $# = 2 ] || { echo "usage: $0 NAMESPACE REGION" >&2; exit 2; }
namespace=$1 region=$2
# An election, or one slow probe, must not look like an outage.
outage_rounds_min=5 outage_rounds=0 was_serving=

get() { kubectl --namespace "$namespace" get "$@"; }

# request VERB PATH BODY. The next round retries what the budget, or a change of the pod, has prevented.
request() {
    reply=$(printf %s "$3" | kubectl "$1" --raw "/api/v1/namespaces/$namespace/pods/$2" -f - 2>&1) && return
    case $reply in
        *TooManyRequests* | *NotFound* | *Conflict*) ;;
        *) echo "$reply" >&2; exit 1 ;;
    esac
}

# Without a budget, all evictions would succeed at once.
budget=$(get poddisruptionbudget "everwrite-$region" -o 'jsonpath={.spec.maxUnavailable}')
[ "$budget" = 1 ] || { echo "the disruption budget everwrite-$region must have maxUnavailable: 1" >&2; exit 1; }

while :; do
    state=$(get statefulset "$region" -o 'jsonpath={.metadata.generation},{.status.observedGeneration},'\
'{.status.updateRevision},{.spec.replicas},{.status.updatedReplicas},{.status.readyReplicas}')
    IFS=, read -r generation observed revision replicas updated ready <<STATE
$state
STATE
    if [ "$generation" = "$observed" ]; then
        echo "$region: ${updated:-0} of $replicas pods are up to date, ${ready:-0} are ready"
        [ "${updated:-0},${ready:-0}" != "$replicas,$replicas" ] || exit 0
        pods=$(get pods --selector "app.kubernetes.io/name=everwrite,app.kubernetes.io/instance=$region" -o \
'jsonpath={range .items[*]}{.metadata.name},{.metadata.resourceVersion},{.metadata.labels.controller-revision-hash},'\
'{.status.conditions[?(@.type=="Ready")].status},'\
'{.status.containerStatuses[?(@.name=="everwrite")].state.waiting.reason} {end}')
        # An outage that began during this run may come from the new revision, which must then not spread.
        case $pods in
            *,True,*) outage_rounds=0 was_serving=yes ;;
            *) [ -n "$was_serving" ] || outage_rounds=$((outage_rounds + 1)) ;;
        esac
        for row in $pods; do
            IFS=, read -r pod version pod_revision _ waiting <<ROW
$row
ROW
            [ "$pod_revision" != "$revision" ] || continue
            unchanged='"preconditions":{"resourceVersion":"'$version'"}'
            # A pod that runs may count toward a quorum although it is not ready.
            if [ -n "$waiting" ] || [ "$outage_rounds" -ge "$outage_rounds_min" ]; then
                echo "$region: deleting $pod (${waiting:-no pod is ready})"
                request delete "$pod" '{"apiVersion":"v1","kind":"DeleteOptions",'"$unchanged}"
            else
                request create "$pod/eviction" '{"apiVersion":"policy/v1","kind":"Eviction","metadata":{"name":"'"$pod"'"}}'
            fi
        done
    fi
    sleep 2
done
