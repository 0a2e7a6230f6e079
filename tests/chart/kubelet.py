"""Stands in for the kubelets and the cluster's DNS.

A scheduled pod runs with its rendered arguments, as its user, on a read-only root with its volumes, and at a new address.
A Service's name resolves to its ready endpoints. Secrets and ConfigMaps are updated in running pods. Resource limits and
network policies are not enforced.
"""

import base64
import collections
import os
import re
import shlex
import threading
import time
import traceback
from pathlib import Path

from plane import CORE, NAMESPACE, api, fetch, run, start

GATEWAY = '10.244.0.1'
# What the Dockerfile sets.
IMAGE_ENV = {'NARTHEX_DATA_DIR': '/data', 'NARTHEX_HTTP_ADDRESS': ':10902', 'NARTHEX_GRPC_PEER_ADDRESS': ':10901'}
# For how many seconds the names of pods lag behind, and the pods that are not to be started.
FAULTS = {'dns_seconds': 0, 'stuck': set()}


def secret(name):
    return {key: base64.b64decode(value).decode() for key, value in api(f'{CORE}/secrets/{name}')['data'].items()}


def writable(path):
    path.mkdir(parents=True, exist_ok=True)
    path.chmod(0o777)
    return path


def prepare_volume(volume, path, meta):
    if 'persistentVolumeClaim' in volume:
        return writable(Path('claims', volume['persistentVolumeClaim']['claimName']))
    if 'emptyDir' in volume:
        return writable(path)
    if 'downwardAPI' in volume:
        files = {item['path']: meta['annotations'][item['fieldRef']['fieldPath'].split("'")[1]] for item in volume['downwardAPI']['items']}
    else:
        source = volume.get('secret') or volume['configMap']
        data = secret(source['secretName']) if 'secret' in volume else api(f'{CORE}/configmaps/{source["name"]}')['data']
        files = {item['path']: data[item['key']] for item in source.get('items') or [{'key': key, 'path': key} for key in data]}
    # A kubelet links each entry through `..data`, so that it can replace all at once.
    version = f'..{hash(tuple(files.items())):x}'
    for name, text in {} if (path / version).exists() else files.items():
        (path / version / name).parent.mkdir(parents=True, exist_ok=True)
        (path / version / name).write_text(text)
    (path / '..new').symlink_to(version)
    (path / '..new').rename(path / '..data')
    for name in set(os.listdir(path / '..data')) - set(os.listdir(path)):
        (path / name).symlink_to(f'..data/{name}')
    return path


class Pod:
    def __init__(self, pod, number, binary):
        meta, spec = pod['metadata'], pod['spec']
        (self.container,) = spec['containers']
        self.name, self.address = meta['name'], f'10.244.0.{number}'
        self.is_stopping, self.is_ready, self.failures, self.reported = False, False, 0, None
        env = dict(IMAGE_ENV, PATH=os.environ['PATH'])
        fields = {'metadata.name': self.name, **{f"metadata.labels['{key}']": value for key, value in meta['labels'].items()}}
        for entry in self.container['env']:
            env[entry['name']] = entry['value'] if 'value' in entry else fields.get(entry['valueFrom']['fieldRef']['fieldPath'], '')
        args = [re.sub(r'\$\((\w+)\)', lambda match: env[match[1]], arg) for arg in self.container['args']]
        root = f'pods/{number}/root'
        self.prepare = lambda: {volume['name']: prepare_volume(volume, Path(f'pods/{number}', volume['name']), meta) for volume in spec['volumes']}
        volumes, self.prepared_at = self.prepare(), time.monotonic()
        system = ['/lib', '/lib64', '/proc', '/dev/null', '/dev/random', '/dev/urandom', '/etc/ssl/certs/ca-certificates.crt',
                  '/etc/hosts', '/etc/nsswitch.conf', '/etc/resolv.conf']
        mounts = [(root, '', True), (binary, '/narthex', True), *((path, path, True) for path in system if os.path.exists(path))]
        mounts += [(volumes[mount['name']], mount['mountPath'], mount.get('readOnly')) for mount in self.container['volumeMounts']]
        table = ''
        for source, inside, is_read_only in mounts:
            target = Path(root + inside)
            target.parent.mkdir(parents=True, exist_ok=True)
            target.mkdir(exist_ok=True) if source == root or os.path.isdir(source) else target.touch()
            table += shlex.join(['mount', '-o', 'bind,ro' if is_read_only else 'bind', str(source), str(target)]) + '\n'
        user = '{runAsUser}:{runAsGroup}'.format(**spec['securityContext'])
        script = f"""
            ip link add eth0 type veth peer name pod{number} netns 1
            nsenter --net --target 1 ip link set pod{number} master pods up
            ip address add {self.address}/24 dev eth0; ip link set eth0 up; ip link set lo up
            hostname {self.name}
            {table}
            exec chroot --userspec={user} {root} /narthex "$@"
        """
        self.process = start(self.name, 'unshare', '--net', '--mount', '--uts', 'sh', '-ec', script, '-', *args, env=env)

    def probe(self):
        ports = {port['name']: port['containerPort'] for port in self.container['ports']}
        try:
            for kind in ['readiness'] if self.is_ready else ['startup', 'liveness', 'readiness']:
                get = self.container[kind + 'Probe']['httpGet']
                fetch(f'{get["scheme"].lower()}://{self.address}:{ports[get["port"]]}{get["path"]}', timeout=5)
            self.is_ready, self.failures = True, 0
        except OSError:
            self.failures += 1
            self.is_ready &= self.failures < self.container['readinessProbe']['failureThreshold']

    def sync(self, pod):
        path, code, uid = f'{CORE}/pods/{self.name}', self.process.poll(), pod['metadata']['uid']
        if 'deletionTimestamp' in pod['metadata']:
            if code is not None:
                api(path, {'gracePeriodSeconds': 0, 'preconditions': {'uid': uid}}, 'DELETE')
            elif not self.is_stopping:
                self.process.terminate()
            self.is_stopping = True
            return
        if pod['spec']['restartPolicy'] == 'Always':
            assert code is None, f'{self.name} exited with {code}'
            self.probe()
            if time.monotonic() > self.prepared_at + 5:
                self.prepared_at = time.monotonic()
                self.prepare()
        state = ({None: 'Running', 0: 'Succeeded'}.get(code, 'Failed'), self.is_ready)
        if state != self.reported:
            ready = {'type': 'Ready', 'status': str(self.is_ready), 'lastTransitionTime': time.strftime('%FT%TZ', time.gmtime())}
            status = {'phase': state[0], 'podIP': self.address, 'conditions': [ready]}
            api(path + '/status', {'metadata': {'uid': uid}, 'status': status}, 'PATCH')
            self.reported = state


def endpoint_slices():
    return api(f'/apis/discovery.k8s.io/v1/namespaces/{NAMESPACE}/endpointslices')['items']


def publish_names(pods, earlier=collections.deque()):
    """A Service stands for its cluster IP, which follows its endpoints at once. The names of single pods are cached."""
    lines, of_pods = ['127.0.0.1 localhost', *(f'{pod.address} {pod.name}' for pod in pods if not pod.is_stopping)], []
    for group in endpoint_slices():
        service = group['metadata']['labels']['kubernetes.io/service-name']
        for endpoint in group['endpoints'] or []:
            if endpoint['conditions']['ready']:
                lines.append(f'{endpoint["addresses"][0]} {service} {service}.{NAMESPACE}.svc')
                if name := endpoint.get('hostname'):
                    of_pods.append(f'{endpoint["addresses"][0]} {name}.{service} {name}.{service}.{NAMESPACE}.svc')
    earlier.append((time.monotonic(), of_pods))
    while len(earlier) > 1 and earlier[1][0] <= time.monotonic() - FAULTS['dns_seconds']:
        earlier.popleft()
    lines += earlier[0][1]
    # The pods have this file mounted, so it is overwritten in place and never shrinks.
    text = '\n'.join(sorted(lines)).ljust(16000, '\n')
    if text != Path('hosts').read_text():
        with open('hosts', 'r+') as file:
            file.write(text)


def start_network():
    run('ip', '-batch', '-', stdin=f'link set lo up\nlink add name pods address 02:00:00:00:00:01 type bridge\n'
                                   f'address add {GATEWAY}/24 dev pods\nlink set pods up\n')
    for name, text in ('hosts', '127.0.0.1 localhost'), ('nsswitch.conf', 'hosts: files'), ('resolv.conf', 'nameserver 127.0.0.1'):
        Path(name).write_text(text + '\n')
        run('mount', '--bind', name, f'/etc/{name}')


def start_kubelet(binary, on_crash):
    pods, numbers = {}, iter(range(2, 255))

    def sync():
        for pod in api(CORE + '/pods')['items']:
            uid = pod['metadata']['uid']
            if uid in pods:
                pods[uid].sync(pod)
            elif 'nodeName' in pod['spec'] and pod['metadata']['name'] not in FAULTS['stuck']:
                pods[uid] = Pod(pod, next(numbers), binary)
        publish_names(pods.values())

    def loop():
        while True:
            try:
                sync()
            except OSError:
                # An object may have changed since it was listed.
                traceback.print_exc(limit=0)
            except Exception:
                on_crash()
            time.sleep(0.5)

    threading.Thread(target=loop, daemon=True).start()
