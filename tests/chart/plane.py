"""A Kubernetes control plane on loopback. Its files and logs are in the working directory."""

import json
import os
import ssl
import subprocess
import time
import urllib.error
import urllib.request
from pathlib import Path

SERVER = 'https://127.0.0.1:6443'
NAMESPACE = 'metrics'
CORE = f'/api/v1/namespaces/{NAMESPACE}'
TOKEN = os.urandom(16).hex()
UNVERIFIED = ssl._create_unverified_context()
CONTROLLERS = ('statefulset,deployment,replicaset,job,cronjob,endpointslice,serviceaccount,garbagecollector,'
               'persistentvolume-binder,disruption')


def run(*command, stdin=None):
    done = subprocess.run(command, input=stdin, capture_output=True, text=True)
    assert done.returncode == 0, f'{command}: {done.stdout}{done.stderr}'
    return done.stdout


def start(name, *command, **options):
    with open(f'{name}.log', 'a') as log:
        return subprocess.Popen(command, stdout=log, stderr=log, **options)


def until(what, attempt):
    """Repeats `attempt` until it returns something true."""
    deadline = time.monotonic() + 300
    while time.monotonic() < deadline:
        try:
            if last := attempt():
                return last
        except (OSError, AssertionError) as error:
            last = error
        time.sleep(0.5)
    raise AssertionError(f'timed out waiting for {what}: {last}')


def fetch(url, token='', context=UNVERIFIED, body=None, method=None, kind='application/json', timeout=60):
    request = urllib.request.Request(url, body, {'Authorization': f'Bearer {token}', 'Content-Type': kind}, method=method)
    try:
        with urllib.request.urlopen(request, context=context, timeout=timeout) as response:
            return response.read().decode()
    except urllib.error.HTTPError as error:
        raise OSError(f'{url}: status {error.code}: {error.read().decode()}') from None


def api(path, body=None, method=None):
    kind = 'application/strategic-merge-patch+json' if method == 'PATCH' else 'application/json'
    return json.loads(fetch(SERVER + path, TOKEN, body=body and json.dumps(body).encode(), method=method, kind=kind))


def write(name, document):
    Path(name).write_text(json.dumps(document))
    return os.path.abspath(name)


def start_plane(address):
    run(*'openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=api -keyout api.key -out api.crt'.split(),
        '-addext', 'subjectAltName=IP:127.0.0.1')
    Path('tokens.csv').write_text(f'{TOKEN},admin,admin,system:masters\n')
    os.environ['KUBECONFIG'] = write('kubeconfig', {
        'apiVersion': 'v1', 'kind': 'Config', 'current-context': 'test',
        'clusters': [{'name': 'test', 'cluster': {'server': SERVER, 'certificate-authority': 'api.crt'}}],
        'users': [{'name': 'test', 'user': {'token': TOKEN}}],
        'contexts': [{'name': 'test', 'context': {'cluster': 'test', 'user': 'test', 'namespace': NAMESPACE}}]})
    start('etcd', 'etcd')
    # The API server gives up if its start is slow.
    start('apiserver', 'sh', '-c', 'until "$@"; do sleep 1; done', '-', 'kube-apiserver',
          '--etcd-servers=http://127.0.0.1:2379', '--bind-address=127.0.0.1', f'--advertise-address={address}',
          '--tls-cert-file=api.crt', '--tls-private-key-file=api.key', '--token-auth-file=tokens.csv',
          '--service-account-key-file=api.crt', '--service-account-signing-key-file=api.key',
          f'--service-account-issuer={SERVER}', '--service-cluster-ip-range=10.96.0.0/24',
          '--disable-admission-plugins=TaintNodesByCondition', '--feature-gates=PodTopologyLabelsAdmission=true')
    until('the API server', lambda: fetch(SERVER + '/readyz', TOKEN))
    flags = ['--kubeconfig=kubeconfig', '--leader-elect=false', '--secure-port=0']
    start('controllers', 'kube-controller-manager', *flags, f'--controllers={CONTROLLERS}')
    start('scheduler', 'kube-scheduler', *flags)
    api('/api/v1/namespaces', {'metadata': {'name': NAMESPACE, 'labels': {'pod-security.kubernetes.io/enforce': 'restricted'}}})
    for number, zone in enumerate('aabbcc'):
        labels = {'kubernetes.io/hostname': f'node{number}', 'topology.kubernetes.io/zone': zone}
        api('/api/v1/nodes', {
            'metadata': {'name': f'node{number}', 'labels': labels},
            'status': {'capacity': {'cpu': '8', 'memory': '32Gi', 'pods': '20'}, 'conditions': [{'type': 'Ready', 'status': 'True'}]}})
    for number in range(12):
        api('/api/v1/persistentvolumes', {'metadata': {'name': f'disk{number}'}, 'spec': {
            'capacity': {'storage': '100Gi'}, 'accessModes': ['ReadWriteOnce', 'ReadWriteMany'], 'hostPath': {'path': '/unused'}}})
    for kind in 'ServiceMonitor', 'PrometheusRule':
        plural, schema = kind.lower() + 's', {'type': 'object', 'x-kubernetes-preserve-unknown-fields': True}
        api('/apis/apiextensions.k8s.io/v1/customresourcedefinitions', {'metadata': {'name': f'{plural}.monitoring.coreos.com'}, 'spec': {
            'group': 'monitoring.coreos.com', 'scope': 'Namespaced', 'names': {'kind': kind, 'plural': plural},
            'versions': [{'name': 'v1', 'served': True, 'storage': True, 'schema': {'openAPIV3Schema': schema}}]}})
    until('the controllers', lambda: api(CORE + '/serviceaccounts/default'))
