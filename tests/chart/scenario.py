"""Installs, upgrades, scales and restores the chart while a Prometheus HA pair pushes. Start it through `run`."""

import json
import os
import shutil
import ssl
import subprocess
import sys
import threading
import time
import traceback
import urllib.parse
from pathlib import Path

from kubelet import FAULTS, GATEWAY, endpoint_slices, secret, start_kubelet, start_network
from plane import CORE, NAMESPACE, api, fetch, run, start, start_plane, until, write

DEPLOY = Path(__file__).resolve().parents[2] / 'deploy'
CHART = str(DEPLOY / 'helm')
PAIR = {'a': '127.0.0.1:9090', 'b': '127.0.0.1:9091'}


def bucket(name):
    return {'config': {'type': 'FILESYSTEM', 'config': {'directory': f'/buckets/{name}'}}}


BASE = {
    'image': {'repository': 'narthex'},
    'pod': {'shutdownDelaySeconds': 3, 'volumes': [{'name': 'buckets', 'persistentVolumeClaim': {'claimName': 'buckets'}}],
            'volumeMounts': [{'name': 'buckets', 'mountPath': '/buckets'}]},
}
RING = {
    **BASE,
    'mode': 'ring',
    'bucket': bucket('ring'),
    'retention': '90d',
    'ring': {'zoneSpread': 'required', 'minReadySeconds': 2, 'hookTimeout': '5m'},
    'query': {'replicas': 1},
    'settings': {'store.sync-interval': '3s'},
    'auth': {'tokens': {'agent': {'tenants': ['acme']}, 'grafana': {'tenants': ['acme']}}},
    'rules': {'acme': {'groups': [{'name': 'g', 'interval': '2s', 'rules': [
        {'record': 'targets', 'expr': 'count(up)'},
        {'alert': 'Scraped', 'expr': 'up', 'annotations': {'summary': '{{ $labels.job }} is scraped'}}]}]}},
    'alertmanagers': [f'http://{GATEWAY}:9093'],
    'backup': {'schedule': '0 0 29 2 *', 'bucket': bucket('backup')},
    'monitoring': {'serviceMonitor': True, 'alerts': True, 'dashboard': True, 'labels': {'release': 'monitoring'}},
    'ingress': {'host': 'metrics.example.org', 'tlsSecret': 'public'},
}


def upgrade_command(release, values, *changes):
    return ['helm', 'upgrade', '--install', '--wait', '--timeout=6m', release, CHART, '-f', write('values.json', values),
            *(f'--set={change}' for change in changes)]


def deploy(*arguments):
    run(*upgrade_command(*arguments))


def assert_refused(hook, cause, *arguments):
    """Checks that an upgrade fails in `hook`, with `cause` in its log, and leaves the pods and their files as they were."""
    def state():
        return receiver_ids(), [api(f'{CORE}/configmaps/{name}')['data'] for name in ('narthex', 'narthex-rules')]

    before, done = state(), subprocess.run(upgrade_command('narthex', *arguments), capture_output=True)
    log = max(Path().glob(f'narthex-{hook}-?????.log'), key=os.path.getmtime).read_text()
    assert done.returncode and cause in log and state() == before, (done.stderr, log)


class Client:
    """Keeps the credentials that a release had at first, so an upgrade must not replace them."""

    def __init__(self, name):
        self.name, self.tokens = name, secret(f'{name}-auth')
        self.context = ssl.create_default_context(cadata=secret(f'{name}-tls')['ca.crt'])

    def trust(self):
        """Makes this client and Prometheus trust the release's present authorities."""
        Path('ca.new').write_text(secret(f'{self.name}-tls')['ca.crt'])
        self.context = ssl.create_default_context(cafile=Path('ca.new').rename('ca.crt'))

    def call(self, path, token='operator', service='', body=None):
        url = f'https://{self.name}{service}.{NAMESPACE}.svc:10902/api/v1/{path}'
        return json.loads(fetch(url, self.tokens.get(token), self.context, body) or '{}')

    def query(self, query, **more):
        response = self.call('query?' + urllib.parse.urlencode({'query': query, **more}), 'grafana', '-query')
        assert not response.get('warnings'), response
        return response['data']['result']

    def values(self, query):
        return [series['value'][1] for series in self.query(query)]

    def members(self):
        return [member for member in self.call('cluster/ring')['members'] if member['state'] == 'ACTIVE']


def receivers():
    return api(CORE + '/pods?labelSelector=app.kubernetes.io/component=receive,app.kubernetes.io/instance=narthex')['items']


def receiver_ids():
    return {pod['metadata']['uid'] for pod in receivers()}


def await_every_sample(client, end=None):
    """Waits until the release has exactly the samples that each Prometheus had taken by `end`."""
    def samples(result):
        return {series['metric']['__name__']: series['values'] for series in result}

    def agrees(replica):
        query = urllib.parse.urlencode({'query': '{job="node"}[1h]', 'time': end})
        taken = samples(json.loads(fetch(f'http://{PAIR[replica]}/api/v1/query?{query}'))['data']['result'])
        stored = samples(client.query(f'{{job="node",prometheus_replica="{replica}"}}[1h]', time=end, dedup='false'))
        assert stored == taken, f'{sum(map(len, stored.values()))} samples of {sum(map(len, taken.values()))}'
        return taken

    end = end or int(time.time())
    for replica in PAIR:
        until(f'the samples of replica {replica}', lambda: agrees(replica))
    return end


def refuse_bad_values():
    old = ['helm', 'template', CHART, '--kube-version=1.30.0', '--set=image.repository=narthex']
    large = 'mode=ring,bucket.existingSecret=b,ring.replicas=4'
    for harmless in ('auth.existingSecret=s', 'ingress.host=example.org,ingress.allowWithoutTLS=true',
                     'ingress.host=example.org,auth.enabled=false', large + ',ring.allowWithoutZones=true'):
        run(*old, '--set=' + harmless)
    run(*old, '--set=' + large, '--kube-version=1.35.0')
    for change, message in [('mode=ring', 'needs bucket'), ('retention=6m', 'retention'), ('ring.replica=5', 'replica'),
                            ('ring.replicas=5', 'mode=ring'), ('backup.schedule=@daily', 'backup.bucket'),
                            ('settings.data.dir=/x', 'controls data.dir'), ('compact.storage.size=1Ti', 'mode=ring'),
                            ('alertmanagers={http://a},settings.alertmanagers.url=http://b', 'controls alertmanagers.url'),
                            ('auth.existingSecret=s,auth.tokens.agent.tenants={acme}', 'its web.yml'),
                            ('ingress.host=example.org', 'plain HTTP'), (large, 'several copies')]:
        done = subprocess.run([*old, f'--set={change}'], capture_output=True, text=True)
        assert done.returncode and message in done.stderr, (change, done.stderr)


def kustomize():
    """Runs the Kustomize base with both components, and removes it again."""
    api(CORE + '/persistentvolumeclaims', {'metadata': {'name': 'buckets'}, 'spec': {
        'accessModes': ['ReadWriteMany'], 'resources': {'requests': {'storage': '1Gi'}}}})
    for name in 'ring', 'backup', 'restored', 'single', 'base', 'base-backup':
        os.makedirs(f'claims/buckets/{name}')
        os.chown(f'claims/buckets/{name}', 65532, 65532)
    shutil.copytree(DEPLOY / 'kubernetes', 'overlay/base')
    run('kubectl', 'apply', '--dry-run=server', '-k', 'overlay/base')
    run(DEPLOY / 'credentials', 'keys')
    run('kubectl', 'create', 'secret', 'generic', 'narthex-credentials', '--from-file=keys')
    mount = {'spec/volumes/-': BASE['pod']['volumes'][0], 'spec/containers/0/volumeMounts/-': BASE['pod']['volumeMounts'][0]}
    write('overlay/kustomization.yaml', {
        'resources': ['base'], 'components': ['base/components/secure', 'base/components/backup'],
        'secretGenerator': [{'name': f'narthex-{name}', 'literals': ['bucket.yml=' + json.dumps(bucket(directory)['config'])]}
                            for name, directory in (('bucket', 'base'), ('backup', 'base-backup'))],
        'patches': [{'target': {'kind': kind},
                     'patch': json.dumps([{'op': 'add', 'path': f'{spec}/template/{path}', 'value': value} for path, value in mount.items()])}
                    for kind, spec in (('StatefulSet', '/spec'), ('CronJob', '/spec/jobTemplate/spec'))]})
    run('kubectl', 'apply', '-k', 'overlay')

    def call(service, path, token, body=None):
        context = ssl.create_default_context(cafile='keys/ca.crt')
        return fetch(f'https://narthex-{service}:10902/api/v1/{path}', Path(f'keys/{token}.token').read_text(), context, body)

    def has_sample():
        response = json.loads(call('query', 'query?query=hello', 'grafana'))
        assert not response.get('warnings'), response
        return response['data']['result']

    until('a write', lambda: call('write', 'import/prometheus', 'agent', b'hello 7') == '')
    until('its sample from all sources', has_sample)
    back_up('narthex')
    assert list(Path('claims/buckets/base-backup').glob('*/meta.json'))
    run('kubectl', 'delete', 'job', 'narthex-now')
    run('kubectl', 'delete', '-k', 'overlay')
    until('the pods to end', lambda: not api(CORE + '/pods')['items'])
    # Remove the volumes, because the chart's claims have the same names and would reuse them.
    for claim in Path('claims').glob('data-*'):
        shutil.rmtree(claim)


def install():
    start('alertmanager', 'prometheus-alertmanager', '--storage.path=alerts', '--cluster.listen-address=',
          '--config.file=' + write('alertmanager.yml', {'route': {'receiver': 'none'}, 'receivers': [{'name': 'none'}]}))
    deploy('narthex', RING, 'replicaLabels={ha,prometheus_replica}')
    client = Client('narthex')
    assert sorted(member['zone'] for member in client.members()) == ['a', 'b', 'c'], client.members()
    assert client.call('cluster/nodes')['data'][0]['node'] in [member['address'] for member in client.members()]
    assert client.call('cluster/nodes', service='-query')['data'][0]['node'].startswith('narthex-query-')
    for token, status in (None, 401), ('agent', 403):
        try:
            raise AssertionError(client.call('labels', token))
        except OSError as error:
            assert f'status {status}' in str(error), error
    return client


def push_and_alert(client):
    client.trust()
    for replica, address in PAIR.items():
        config = write(f'{replica}.yml', {
            'global': {'scrape_interval': '1s', 'external_labels': {'prometheus_replica': replica}},
            'scrape_configs': [{'job_name': 'node', 'static_configs': [{'targets': [f'{GATEWAY}:9093']}],
                                'metric_relabel_configs': [{'source_labels': ['__name__'], 'regex': 'go_memstats.*', 'action': 'keep'}]}],
            'remote_write': [{'url': f'https://narthex.{NAMESPACE}.svc:10902/api/v1/write', 'tls_config': {'ca_file': 'ca.crt'},
                              'authorization': {'credentials': client.tokens['agent']}, 'remote_timeout': '10s',
                              'queue_config': {'batch_send_deadline': '1s'}}]})
        start(f'prometheus-{replica}', 'prometheus', f'--config.file={config}', f'--web.listen-address={address}',
              f'--storage.tsdb.path=tsdb-{replica}')
    until('both replicas', lambda: len(client.query('up', dedup='false')) == 2)
    until('a later evaluation', lambda since=time.time(): client.values(f'timestamp(targets) > {since}'))
    until('the rule to equal its query', lambda: client.values('max_over_time(targets[1h])') == client.values('count(up)') == ['1'])
    (alert,) = until('the alert', lambda: json.loads(fetch(f'http://{GATEWAY}:9093/api/v2/alerts')))
    assert alert['annotations'] == {'summary': 'node is scraped'}, alert
    assert alert['generatorURL'].startswith('https://metrics.example.org/') and 'acme' in alert['generatorURL'], alert


def monitor():
    """Scrapes what the ServiceMonitor selects, with its credentials."""
    base = f'/apis/monitoring.coreos.com/v1/namespaces/{NAMESPACE}'
    run('promtool', 'check', 'rules', write('alerts.yml', api(base + '/prometheusrules/narthex')['spec']))
    assert json.loads(api(CORE + '/configmaps/narthex-dashboard')['data']['narthex.json'])['panels']
    spec = api(base + '/servicemonitors/narthex')['spec']
    (scrape,) = spec['endpoints']
    token = scrape['authorization']['credentials']
    targets = [f'{endpoint["addresses"][0]}:{port["port"]}'
               for group in endpoint_slices() if spec['selector']['matchLabels'].items() <= group['metadata']['labels'].items()
               for port in group['ports'] or [] if port['name'] == scrape['port'] for endpoint in group['endpoints']]
    assert len(targets) == 5, targets
    for target in targets:
        text = fetch(f'{scrape["scheme"]}://{target}/metrics', secret(token['name'])[token['key']])
        assert 'narthex_build_info' in text
        for problem in 'narthex_settings_differing{', 'narthex_grpc_unprotected 1', 'narthex_bucket_uncompacted 1':
            assert '\n' + problem not in text, (target, problem)


def scale(client, replicas):
    before = receiver_ids()
    deploy('narthex', RING, f'ring.replicas={replicas}')
    until(f'{replicas} pods', lambda: len(receivers()) == replicas)
    assert len({pod['spec']['nodeName'] for pod in receivers()}) == replicas
    assert len(before & receiver_ids()) == 3, 'scaling restarted a pod'
    until(f'{replicas} members', lambda: len(client.members()) == replicas)
    await_every_sample(client, int(time.time()) + 2)


def roll_back(client):
    run('helm', 'rollback', '--wait', '--timeout=6m', 'narthex')
    until('3 members', lambda: len(client.members()) == len(receivers()) == 3)
    await_every_sample(client)


def upgrade(client):
    before = receiver_ids()
    deploy('narthex', RING, 'retention=1y', 'tls.extraNames={metrics.internal,10.1.2.3}')
    assert 'does match' in run('openssl', 'x509', '-noout', '-checkip', '10.1.2.3', stdin=secret('narthex-tls')['tls.crt'])
    assert not before & receiver_ids(), 'Helm returned before every pod was replaced'
    assert '- ha\n' in run('kubectl', 'get', 'configmap/narthex', '-oyaml'), 'the upgrades lost a replica label'
    await_every_sample(client)


def query_strictly(client):
    """Queries in the background. Returns a function that ends this, and fails if any query did."""
    failures, is_over = [], threading.Event()

    def repeat():
        while not is_over.wait(0.5):
            try:
                assert client.query('count(up)', partial_response='false')
            except (OSError, AssertionError) as error:
                failures.append((time.strftime('%T'), error))

    def finish():
        is_over.set()
        assert not failures, failures[:5]

    threading.Thread(target=repeat, daemon=True).start()
    return finish


def assert_no_drift():
    """Checks that the API server keeps every field as it was rendered."""
    def check(rendered, live, path):
        if isinstance(rendered, dict) and isinstance(live, dict):
            for key, value in rendered.items():
                check(value, live.get(key), f'{path}.{key}')
        elif isinstance(rendered, list) and isinstance(live, list) and len(rendered) == len(live):
            for pair in zip(rendered, live):
                check(*pair, path)
        else:
            assert rendered == live, (path, rendered, live)

    manifest = run('helm', 'get', 'manifest', 'narthex')
    rendered = run('kubectl', 'create', '--dry-run=client', '-o', 'jsonpath={@}{"\\n"}', '-f-', stdin=manifest).splitlines()
    live = json.loads(run('kubectl', 'get', '-ojson', '-f-', stdin=manifest))['items']
    assert len(rendered) == len(live) > 10
    for text, stored in zip(rendered, live):
        check(json.loads(text), stored, f'{stored["kind"]}/{stored["metadata"]["name"]}')


def refuse_bad_upgrades():
    typo = {'acme': {'groups': [{'name': 'g', 'rules': [{'alert': 'Typo', 'expr': 'rate(m[5m)'}]}]}}
    assert_refused('check', 'Typo', {**RING, 'rules': typo})
    assert_refused('check', 'active_series_mx', RING, 'limits.default.active_series_mx=5')
    assert_refused('check', 'selector', RING, 'auth.tokens.grafana.selector=team=')
    assert_refused('check', 'soon', RING, 'settings.query.timeout=soon')


def evict(pod):
    name = pod['metadata']['name']
    eviction = {'apiVersion': 'policy/v1', 'kind': 'Eviction', 'metadata': {'name': name}}
    until(f'the eviction of {name}', lambda: api(f'{CORE}/pods/{name}/eviction', eviction))
    until(f'the end of {name}', lambda: pod['metadata']['uid'] not in receiver_ids())


def await_ready_receivers():
    until('ready receivers', lambda: api(f'/apis/apps/v1/namespaces/{NAMESPACE}/statefulsets/narthex-receive')['status'].get('readyReplicas') == 3)


def evict_in_turn(client):
    """Evicts each receiver as soon as the disruption budget allows."""
    FAULTS['dns_seconds'] = 30
    for pod in receivers():
        evict(pod)
    await_ready_receivers()
    FAULTS['dns_seconds'] = 0
    await_every_sample(client)


def refuse_a_rollout_while_a_member_is_down():
    FAULTS['stuck'] = {'narthex-receive-0'}
    evict(receivers()[0])
    until('its successor', lambda: len(receivers()) == 3)
    assert_refused('all-up', 'narthex-receive-0', RING, 'retention=2y')
    FAULTS['stuck'] = set()
    await_ready_receivers()


def pause_a_rollout_when_a_member_fails():
    """The last pod is replaced first. The first one fails meanwhile, so the middle one must stay."""
    _, middle, last = (pod['metadata']['uid'] for pod in receivers())
    FAULTS['stuck'] = {'narthex-receive-0', 'narthex-receive-2'}
    helm = subprocess.Popen(upgrade_command('narthex', RING, 'retention=2y'), stdout=subprocess.DEVNULL)
    until('the rollout', lambda: last not in receiver_ids())
    run('kubectl', 'delete', 'pod', 'narthex-receive-0')
    FAULTS['stuck'] = {'narthex-receive-0'}
    until('the pause', lambda: any('the rollout must not' in log.read_text() for log in Path().glob('narthex-receive-2*.log')))
    time.sleep(10)
    assert middle in receiver_ids() and 'deletionTimestamp' not in receivers()[1]['metadata']
    FAULTS['stuck'] = set()
    assert helm.wait() == 0 and middle not in receiver_ids()


def rotate_the_authority(client):
    assert b'do not trust' in subprocess.run(upgrade_command('narthex', RING, 'tls.authorities={ca2}'), capture_output=True).stderr
    old = secret('narthex-tls')['ca.crt']
    for authorities in 'ca,ca2', 'ca2,ca', 'ca2':
        deploy('narthex', RING, f'tls.authorities={{{authorities}}}')
        client.trust()
        # The kubelet updates the files, and the pods reload them.
        time.sleep(10)
    assert old not in secret('narthex-tls')['ca.crt']
    RING['tls'] = {'authorities': ['ca2']}
    await_every_sample(client)


def reinstall(client):
    run('helm', 'uninstall', '--wait', 'narthex')
    until('the pods to end', lambda: not receivers())
    assert b'other mode' in subprocess.run(upgrade_command('narthex', BASE), capture_output=True).stderr
    deploy('narthex', RING, 'query.replicas=0', 'query.autoscaled=true')
    assert 'replicas' not in run('helm', 'get', 'manifest', 'narthex').split('kind: Deployment')[1].split('template:')[0]
    await_every_sample(client)


def back_up(name):
    run('kubectl', 'create', 'job', f'{name}-now', f'--from=cronjob/{name}-backup')
    until('the backup', lambda: api(f'/apis/batch/v1/namespaces/{NAMESPACE}/jobs/{name}-now')['status'].get('succeeded'))


def restore_to_one_node(client):
    end = await_every_sample(client)
    back_up('narthex')
    flags = {'objstore': 'restored', 'objstore-backup': 'backup'}
    run('./narthex', 'tools', 'restore', '--no-limits',
        *(f'--{flag}.config={{type: FILESYSTEM, config: {{directory: claims/buckets/{name}}}}}' for flag, name in flags.items()))
    run('chown', '-R', '65532:65532', 'claims/buckets/restored')
    deploy('restored', {**BASE, 'bucket': bucket('restored'), 'auth': RING['auth']})
    await_every_sample(Client('restored-narthex'), end)


def one_node_without_a_bucket():
    deploy('one', {**BASE, 'backup': {**RING['backup'], 'bucket': bucket('single')}}, 'receive.resources.limits.memory=2Gi')
    assert api(CORE + '/pods/one-narthex-single-0')['spec']['containers'][0]['resources']['requests']['memory'] == '2Gi'
    client = Client('one-narthex')
    until('a write', lambda: client.call('import/prometheus', 'agent', body=b'hello 7') == {})
    until('its sample', lambda: client.values('hello') == ['7'])
    back_up('one-narthex')
    assert list(Path('claims/buckets/single').glob('*/meta.json'))


def step(action, *arguments):
    began, result = time.monotonic(), action(*arguments)
    print(f'{action.__name__}: {time.monotonic() - began:.0f} s')
    return result


def fail():
    for log in sorted(Path().glob('*.log')):
        print(f'--- {log}', *(line[:400] for line in log.read_text().splitlines()[-10:]), sep='\n')
    traceback.print_exc()
    # Helm does not say why a hook failed.
    for log in sorted([*Path().glob('*-activate-*.log'), *Path().glob('*-drain-others-*.log'), *Path().glob('*-check-*.log')], key=os.path.getmtime)[-1:]:
        print(f'--- the last hook, {log}', *log.read_text().splitlines()[-3:], sep='\n')
    os._exit(1)


def main():
    if os.getpid() != 1:
        sys.exit('Start this through `run`: it changes the mounts and the network of its namespaces.')
    os.umask(0o022)
    run('mount', '-t', 'tmpfs', 'tmpfs', os.environ['HOME'])
    os.chdir(os.environ['HOME'])
    shutil.copy(sys.argv[1], 'narthex')
    os.chmod('narthex', 0o755)
    start_network()
    step(refuse_bad_values)
    step(start_plane, GATEWAY)
    start_kubelet('narthex', fail)
    step(kustomize)
    client = step(install)
    step(push_and_alert, client)
    step(monitor)
    step(assert_no_drift)
    finish_queries = query_strictly(client)
    # The second time, the fourth receiver returns on the volume that it was drained on.
    for replicas in 4, 3, 4:
        step(scale, client, replicas)
    step(roll_back, client)
    step(refuse_bad_upgrades)
    step(evict_in_turn, client)
    step(refuse_a_rollout_while_a_member_is_down)
    step(rotate_the_authority, client)
    step(upgrade, client)
    finish_queries()
    step(pause_a_rollout_when_a_member_fails)
    step(reinstall, client)
    step(restore_to_one_node, client)
    step(one_node_without_a_bucket)


try:
    main()
except Exception:
    fail()
