"""Generated AWS profiles, read by the SDK and by botocore, the AWS CLI's library. check_batches.py imports this check."""

import os
import random
import tempfile
from pathlib import Path
from unittest import mock

import botocore.session
from botocore.configprovider import ConfiguredEndpointProvider
from botocore.credentials import ProfileProviderBuilder
from botocore.exceptions import BotoCoreError
from harness import check
from tenfour._native import aws_settings

HEADERS = {
    "default": ["default", "profile default"],
    "west": ["profile west", "profile   west ", 'profile "west"', "profile\twest"],
    "west site": ['profile "west site"', "profile 'west site'", r"profile west\ site"],
    "a]b": ["profile a]b"],
}


def generate_section(generator, header, options):
    indentation = generator.choice(["", "", "  ", "\t"])
    lines = [f"[{header}]" + generator.choice(["", " # comment"])]
    for name, value in options.items():
        if generator.random() < 0.8:
            separator = generator.choice(["=", " = ", ": "])
            lines.append(indentation + generator.choice([name, name.upper()]) + separator + value.replace("\n", f"\n{indentation}  "))
            lines += generator.choices([[], [""], ["# region = no"], ["  ; region = no"], ["damaged"], [lines[-1]]], [60, 20, 10, 10, 0.3, 0.3])[0]
    return "\n".join(lines) + "\n"


def generate_files(generator, name):
    keys = lambda tag: {"aws_access_key_id": f"{tag}-key", "aws_secret_access_key": f"{tag}=:#secret", "aws_session_token": f"{tag}-token"}
    options = {"region": "r1", "s3": "\nregion = no\nendpoint_url = http://no", "endpoint_url": "http://profile:1", "services": "my s3", **keys("config")}
    if generator.random() < 0.1:
        options["ignore_configured_endpoint_urls"] = "True"
    sections = [generate_section(generator, generator.choice(HEADERS[name]), options), generate_section(generator, "profile other", keys("other"))]
    services = {"sts": "\nendpoint_url = http://sts", "s3": "\nendpoint_url = http://s3:2", "other": "x"}
    for header, content, chance in ('services "my s3"', services, 0.9), ("DEFAULT", {"region": "inherited"}, 0.2), ("west", keys("overlooked"), 0.2):
        if generator.random() < chance:
            sections.append(generate_section(generator, header, content))
    generator.shuffle(sections)
    return "".join(sections), generate_section(generator, generator.choice([name, "other"]), keys("credentials") | {"region": "r2"})


def read_with_botocore(name):
    """Asks only the providers that read the two files, so that nothing is sent anywhere."""
    session = botocore.session.Session(profile=name)
    profile = session.get_scoped_config()
    keys = next(filter(None, (provider.load() for provider in ProfileProviderBuilder(session).providers(name))), None)
    is_ignored = session.get_config_variable("ignore_configured_endpoint_urls")
    http = None if is_ignored else ConfiguredEndpointProvider(session.full_config, profile, "s3").provide()
    return keys and (keys.access_key, keys.secret_key, keys.token, http, session.get_config_variable("region"))


@check
def profiles_are_read_as_by_the_aws_cli(_world):
    usable = 0
    with tempfile.TemporaryDirectory() as home:
        environment = {"HOME": home, "AWS_CONFIG_FILE": "~/config", "AWS_SHARED_CREDENTIALS_FILE": f"{home}/keys", "AWS_EC2_METADATA_DISABLED": "true"}
        for seed in range(80):
            generator = random.Random(seed)
            name = generator.choice(list(HEADERS))
            texts = generate_files(generator, name)
            for file, text in zip(["config", "keys"], texts):
                Path(home, file).write_text(text, newline=generator.choice(["\n", "\r\n"]))
            variable = generator.choice(["AWS_PROFILE", "AWS_DEFAULT_PROFILE", "UNUSED"])
            with mock.patch.dict(os.environ, environment | {variable: name}, clear=True):
                try:
                    expected = read_with_botocore(name)
                except BotoCoreError:
                    expected = None
                try:
                    settings = aws_settings(name if variable == "UNUSED" else None, True)
                    actual = tuple(settings[option] for option in ("access_key", "secret_key", "session_token", "http", "region"))
                except ValueError as error:
                    assert "#secret" not in str(error)
                    actual = None
            assert actual == expected, (seed, texts, actual, expected)
            usable += actual is not None
    assert usable > 25, usable
