"""Credentials from `aws login`, which botocore can use only with the large optional package awscrt.

The AWS CLI that created the session can also refresh it, so it serves as a credential process.
"""

import shlex
import shutil
from typing import Any

from botocore import credentials
from botocore.exceptions import CredentialRetrievalError


def use_login_session(session: Any) -> None:
    """Make a botocore session ask the AWS CLI if its profile, or a source of that, has a login session."""
    name = source = session.get_config_variable("profile") or "default"
    profiles, chain = session.full_config["profiles"], dict[str, Any]()
    while source in profiles and source not in chain:
        chain[source] = profiles[source]
        source = profiles[source].get("source_profile")
    if not any("login_session" in profile for profile in chain.values()):
        return

    def load_config() -> dict[str, Any]:
        if not (program := shutil.which("aws")):
            text = f"the profile {name} uses `aws login`, but the AWS CLI is not in PATH"
            raise CredentialRetrievalError(provider="login", error_msg=text)
        command = [program, "configure", "export-credentials", "--profile", name, "--format", "process"]
        return {"profiles": {name: {"credential_process": shlex.join(command)}}}

    # Only the environment variables take precedence, as in the AWS CLI.
    provider = credentials.ProcessProvider(name, load_config)
    session.get_component("credential_provider").insert_before("assume-role", provider)
