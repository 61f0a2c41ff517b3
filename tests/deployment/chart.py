"""Checks the Helm chart against the Kustomize directory and its own schema. Needs helm and kubectl, but no cluster."""

import json
import os
import re
import shutil
import subprocess
import tempfile
import unittest
from pathlib import Path

import tomllib
import yaml

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
REQUIRED = {"image.repository": "registry.example/lakebed", "store.url": "s3://lakebed/production?region=eu-central-1"}
UNORDERED = {"volumes", "volumeMounts", "dnsNames"}


def helm(values):
    settings = [f"--set-json={key}={json.dumps(value)}" for key, value in (REQUIRED | values).items()]
    command = ["helm", "template", "lakebed", DEPLOY / "helm", "--namespace=lakebed", *settings]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def kustomize():
    """With the optional resources, and without the hash in the ConfigMap's name."""
    with tempfile.TemporaryDirectory() as copy:
        shutil.copytree(DEPLOY / "kubernetes", copy, dirs_exist_ok=True)
        path = Path(copy, "kustomization.yaml")
        text = re.sub(r"# (- \w+\.yaml)", r"\1", path.read_text())
        path.write_text(text + "generatorOptions: {disableNameSuffixHash: true}\n")
        return subprocess.run(["kubectl", "kustomize", copy], capture_output=True, text=True, check=False)


def normalize(value, key=""):
    if isinstance(value, dict):
        return {key: normalize(item, key) for key, item in sorted(value.items()) if key != "namespace"}
    if isinstance(value, list):
        items = [normalize(item) for item in value]
        return sorted(items, key=str) if key in UNORDERED else items
    return tomllib.loads(value.replace("NODE_ID", "1")) if key.endswith(".toml") else value


def resources(result):
    assert result.returncode == 0, result.stderr
    documents = filter(None, yaml.safe_load_all(result.stdout))
    return {f"{item['kind']}/{item['metadata']['name']}": normalize(item) for item in documents}


def stateful_sets(rendered):
    return {item["metadata"]["name"]: item["spec"] for item in rendered.values() if item["kind"] == "StatefulSet"}


def started(config, address="10.0.0.1"):
    """The configuration that start.sh gives a pageserver."""
    with tempfile.TemporaryDirectory() as root:
        for directory in ("etc/lakebed", "tmp"):
            Path(root, directory).mkdir(parents=True)
        Path(root, "etc/lakebed/pageserver.toml").write_text(config)
        Path(root, "lakebed").symlink_to("/bin/true")
        script = re.sub(r"/(etc|tmp)\b", r"./\1", (DEPLOY / "kubernetes/start.sh").read_text())
        pod = {"PATH": f"{root}:{os.defpath}", "HOSTNAME": "pageserver-1", "NAMESPACE": "shop", "NODE_NAME": "node"}
        pod["POD_IP"] = address
        subprocess.run(["bash", "-c", script, "start.sh", "pageserver"], cwd=root, env=pod, check=True)
        return tomllib.loads(Path(root, "tmp/pageserver.toml").read_text())["pageserver"]


class Chart(unittest.TestCase):
    maxDiff = None

    def test_it_renders_what_kustomize_does(self):
        lake = {"lake.replicas": 1, "lake.allowedLocations": ["s3://example-lake"]}
        chart = resources(helm({"image.tag": "1", "certificates.source": "cert-manager"} | lake))
        # Kustomize restarts pods through the ConfigMap's name, and orders an upgrade by label selectors.
        for spec in stateful_sets(chart).values():
            del spec["updateStrategy"], spec["template"]["metadata"]["annotations"]
        del chart["ConfigMap/lakebed"]["metadata"]["annotations"]
        expected = resources(kustomize())
        self.assertCountEqual(chart, expected)
        for name in expected:
            self.assertEqual(chart[name], expected[name], name)

    def test_its_version_is_the_programs(self):
        version = tomllib.loads((DEPLOY.parent / "Cargo.toml").read_text())["workspace"]["package"]["version"]
        self.assertEqual(yaml.safe_load((DEPLOY / "helm/Chart.yaml").read_text())["appVersion"], version)

    def test_mistakes_are_named(self):
        for key, value, expected in [
            ("store.url", "file:///data", "url"),
            ("image.repository", "", "repository"),
            ("image.repository", "registry.example/lakebed:1", "repository"),
            ("certificates.issuerRef", {"name": "ca"}, "cert-manager"),
            ("safekeeper.nodeIds", {"safekeeper-0": 3}, "safekeeper-0 and safekeeper-2"),
            ("safekeeper.nodeIds", {"safekeeper-0": 102}, "pageserver-1 and safekeeper-0"),
            ("pageserver.config", "store = 's3://other'", "pageserver.config"),
            ("pageserver.config", "image_deltas: 12", "pageserver.config"),
            ("safekeeper.config", "[safekeeper.backup]", "safekeeper.config"),
            ("safekeeper.replicas", 2, "replicas"),
            ("pageserver.volume.size", "100GiB", "size"),
            ("agent.podLabels", {"app": "x"}, "agent.podLabels"),
            ("agent.maxCompute", 4, "maxCompute"),
            ("gateway.noticeSeconds", 151, "half of gateway.drainSeconds"),
            ("lake.replicas", 1, "allowedLocations"),
            ("monitoring.rules", "alerts.yml", "rule file"),
        ]:
            result = helm({key: value})
            self.assertNotEqual(result.returncode, 0, key)
            self.assertIn(expected, result.stderr)

    def test_only_lake_workers_get_their_cloud_identity(self):
        labels, role = {"azure.workload.identity/use": "true"}, {"azure.workload.identity/client-id": "1"}
        lake = {"lake.replicas": 1, "lake.allowedLocations": ["az://lake"]}
        chart = resources(helm(lake | {"lake.podLabels": labels, "lake.serviceAccountAnnotations": role}))
        self.assertEqual(chart["ServiceAccount/lakebed-lake"]["metadata"]["annotations"], role)
        for name, spec in stateful_sets(chart).items():
            pod = spec["template"]
            self.assertEqual(pod["metadata"]["labels"], {"app": name} | (labels if name == "lake" else {}))
            self.assertEqual(pod["spec"].get("serviceAccountName") == "lakebed-lake", name == "lake")

    def test_values_stay_text(self):
        url = 's3://bucket/"{{x}}\\?a=1&b=#'
        rules = (DEPLOY / "monitoring/alerts.yml").read_text()
        chart = resources(helm({"store.url": url, "monitoring.rules": rules, "monitoring.scrapeConfig": True}))
        self.assertEqual(chart["ConfigMap/lakebed"]["data"]["pageserver.toml"]["pageserver"]["store"], url)
        self.assertEqual(chart["PrometheusRule/lakebed"]["spec"], yaml.safe_load(rules))
        self.assertEqual(len(chart["ScrapeConfig/lakebed"]["spec"]["httpSDConfigs"]), 3)

    def test_only_kustomize_has_placeholders_in_the_store(self):
        url = "s3://bucket/NAMESPACE/PODCASTS/NODE_ID"
        documents = filter(None, yaml.safe_load_all(helm({"store.url": url}).stdout))
        (files,) = [item["data"] for item in documents if "start.sh" in item.get("data", {})]
        config = started(files["pageserver.toml"])
        self.assertEqual((config["node_id"], config["store"]), (102, url))
        self.assertEqual(started('[pageserver]\nstore = "s3://bucket/NAMESPACE"')["store"], "s3://bucket/shop")

    def test_a_pod_listens_in_the_family_of_its_address(self):
        for address, host in {"10.0.0.1": "0.0.0.0", "fd00::1": "[::]"}.items():
            config = started((DEPLOY / "kubernetes/pageserver.toml").read_text(), address)
            self.assertEqual((config["listen"], config["admin_listen"]), (f"{host}:7002", f"{host}:7102"))

    def test_a_cache_volume_changes_nothing_else(self):
        before, after = resources(helm({})), resources(helm({"agent.cacheVolume": {"size": "9Gi", "storageClass": "ssd"}}))
        _, volumes = (stateful_sets(chart)["agent"]["template"]["spec"].pop("volumes") for chart in (before, after))
        self.assertEqual(before, after)
        (claim,) = [item["ephemeral"]["volumeClaimTemplate"]["spec"] for item in volumes if item["name"] == "data"]
        self.assertEqual((claim["storageClassName"], claim["resources"]["requests"]["storage"]), ("ssd", "9Gi"))

    def test_gateways_wait_for_a_load_balancer(self):
        service = {"gateway.service.type": "LoadBalancer", "gateway.service.healthCheckFrom": ["10.0.1.0/24"]}
        own = {"gateway.noticeSeconds": 0, "gateway.minReadySeconds": 5, "gateway.service.externalTrafficPolicy": "Cluster"}
        own["gateway.replicas"] = 2
        for values, notice, ready, policy, replicas in [({}, "150s", 120, "Local", 3), (own, "0s", 5, "Cluster", 2)]:
            chart = resources(helm(service | values))
            spec = stateful_sets(chart)["gateway"]
            (container,) = spec["template"]["spec"]["containers"]
            self.assertIn({"name": "LAKEBED_STOP_NOTICE", "value": notice}, container["env"])
            self.assertEqual(container["readinessProbe"]["httpGet"]["path"], "/readyz?serving")
            self.assertEqual((spec["minReadySeconds"], spec["replicas"]), (ready, replicas))
            self.assertEqual(chart["Service/postgres"]["spec"]["externalTrafficPolicy"], policy)
            rule = {"from": [{"ipBlock": {"cidr": "10.0.1.0/24"}}], "ports": [{"port": 7104}]}
            self.assertIn(rule, chart["NetworkPolicy/lakebed"]["spec"]["ingress"])

    def test_pauses_hold_where_min_ready_seconds_is_ignored(self):
        sets = stateful_sets(resources(helm({})))
        for role, pause in {"controller": 10, "safekeeper": 30, "agent": 30}.items():
            (container,) = sets[role]["template"]["spec"]["containers"]
            self.assertEqual(container["readinessProbe"]["initialDelaySeconds"], pause, role)

    def test_a_change_restarts_only_its_role(self):
        before = stateful_sets(resources(helm({})))
        after = stateful_sets(resources(helm({"pageserver.config": "image_deltas = 12"})))
        self.assertEqual([role for role in before if before[role] != after[role]], ["pageserver"])

    def test_config_overrides_defaults(self):
        values = {"controller.config": "default_shards = 4", "agent.config": "isolation.user_ids = 50"}
        files = resources(helm(values))["ConfigMap/lakebed"]["data"]
        self.assertEqual(files["controller.toml"]["controller"]["default_shards"], 4)
        self.assertEqual(files["agent.toml"]["agent"]["isolation"], {"first_user_id": 30000, "user_ids": 50})

    def test_a_role_gets_its_variables_and_files(self):
        variable = {"name": "SSL_CERT_FILE", "value": "/etc/lakebed-files/ca.crt"}
        values = {"pageserver.env": [variable], "pageserver.filesSecret": "ca", "image.repository": "host:5000/lakebed"}
        pod = stateful_sets(resources(helm(values)))["pageserver"]["template"]["spec"]
        self.assertIn(variable, pod["containers"][0]["env"])
        self.assertIn("/etc/lakebed-files", [mount["mountPath"] for mount in pod["containers"][0]["volumeMounts"]])
        self.assertIn({"name": "files", "secret": {"secretName": "ca", "defaultMode": 0o400}}, pod["volumes"])

    def test_an_upgrade_holds_the_later_roles(self):
        for last, later in {"safekeeper": ["pageserver", "gateway", "agent"], "gateway": ["agent"], "all": []}.items():
            sets = stateful_sets(resources(helm({"rollOut": last})))
            held = [role for role, spec in sets.items() if spec["updateStrategy"]["rollingUpdate"]["partition"]]
            self.assertCountEqual(held, later)


if __name__ == "__main__":
    unittest.main()
