"""Writes the newest versions of all packages that the tests use into constraints/."""

import subprocess

from scripts.environment import PROJECT, ROOT, create

#: Each file in constraints/, and the packages that it pins.
PINS = {
    "dev.txt": ["pyproject.toml", "--extra", "dev", "constraints/dev.in"],
    "airflow.txt": ["pyproject.toml", "--extra", "dev", "--extra", "airflow"],
    "airflow-celery.txt": ["pyproject.toml", "--extra", "dev", "--extra", "airflow", "constraints/airflow-celery.in"],
    "deploy.txt": ["constraints/deploy.in"],
    "exporter.txt": ["constraints/exporter.in", "--python-version", "3.12"],
    "frameworks.txt": ["constraints/frameworks.in", "--constraint", "constraints/dev.txt"],
    "monitors.txt": ["constraints/monitors.in", "--constraint", "constraints/dev.txt"],
    "sqs.txt": ["constraints/sqs.in", "--constraint", "constraints/dev.txt"],
}


def main() -> None:
    environment = ROOT / "build" / "pins"
    pip, _ = create(environment)
    subprocess.run([*pip, "uv"], check=True)
    options = ["--quiet", "--upgrade", "--universal", "--no-annotate"]
    options += ["--custom-compile-command", "python3 -m scripts.upgrade"]
    for name, sources in PINS.items():
        command = [environment / "bin" / "uv", "pip", "compile", *options, *sources, "--output-file", f"constraints/{name}"]
        if "--python-version" not in sources:
            command += ["--python-version", (ROOT / ".python-version").read_text().strip()]
        subprocess.run(command, cwd=PROJECT.parent, check=True)


if __name__ == "__main__":
    main()
