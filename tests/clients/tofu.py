"""`python -m tests.clients.tofu [PLUGINS]`: OpenTofu applies examples/sqs to a node, and must then plan no change.

It needs `tofu` on the path. The argument is a folder that has the AWS provider; without it, OpenTofu downloads that.
conda-forge has both: `micromamba create -p DIR -c conda-forge opentofu terraform-provider-aws`, then DIR/plugins.
"""

import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from tests.cluster.support.single import single_node
from tests.cluster.support.sqs import environment, sqs_address, sqs_client, sqs_url

EXAMPLE = Path(__file__).parents[2] / "examples/sqs/main.tf"
SECONDS_MAX = 600


def main(plugins):
    with TemporaryDirectory() as folder, single_node(Path(folder), sqs_address=sqs_address()) as node:
        # A folder that was filled for Terraform has the provider under the name of its registry.
        registry = "registry.terraform.io/" * any(Path(each, "registry.terraform.io").exists() for each in plugins)
        Path(folder, EXAMPLE.name).write_text(EXAMPLE.read_text().replace("hashicorp/aws", f"{registry}hashicorp/aws"))
        variables = environment() | {"TF_VAR_endpoint": sqs_url(node), "TF_INPUT": "0", "CHECKPOINT_DISABLE": "1"}

        def tofu(*words):
            subprocess.run(["tofu", *words], cwd=folder, env=variables, check=True, timeout=SECONDS_MAX)

        tofu("init", *(f"-plugin-dir={Path(each).absolute()}" for each in plugins))
        tofu("apply", "-auto-approve")
        assert len(sqs_client(sqs_url(node)).list_queues()["QueueUrls"]) == 3
        tofu("plan", "-detailed-exitcode")


if __name__ == "__main__":
    main(sys.argv[1:])
