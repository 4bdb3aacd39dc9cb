"""Writes the newest versions of all packages that the tests use into constraints/."""

import subprocess

from scripts.environment import PROJECT, ROOT, create

#: Each file in constraints/, and the packages that it pins.  A constraint keeps some of them at old versions.
PINS = {
    "dev.txt": ["pyproject.toml", "--extra", "dev", "constraints/dev.in"],
    "airflow.txt": ["pyproject.toml", "--extra", "dev", "--extra", "airflow"],
    "airflow-oldest.txt": [
        *("pyproject.toml", "--extra", "dev", "--extra", "airflow"),
        *("constraints/airflow-oldest.in", "--constraint", "constraints/airflow-older.in"),
    ],
    "airflow-previous.txt": [
        *("pyproject.toml", "--extra", "dev", "--extra", "airflow"),
        *("constraints/airflow-previous.in", "--constraint", "constraints/airflow-older.in"),
    ],
    "airflow-celery.txt": ["pyproject.toml", "--extra", "dev", "--extra", "airflow", "constraints/airflow-celery.in"],
    "airflow-2.txt": ["pyproject.toml", "constraints/airflow-2.in", "--constraint", "constraints/airflow-older.in"],
    "deploy.txt": ["constraints/deploy.in"],
    "exporter.txt": ["constraints/exporter.in"],
    "frameworks.txt": ["constraints/frameworks.in", "--constraint", "constraints/dev.txt"],
    "monitors.txt": ["constraints/monitors.in", "--constraint", "constraints/dev.txt"],
    "sqs.txt": ["constraints/sqs.in", "--constraint", "constraints/dev.txt"],
}


def main() -> None:
    environment = ROOT / "build" / "pins"
    pip, _ = create(environment)
    subprocess.run([*pip, "uv"], check=True)
    options = ["--quiet", "--upgrade", "--universal", "--python-version", "3.11", "--no-annotate"]
    options += ["--custom-compile-command", "python3 -m scripts.upgrade"]
    for name, sources in PINS.items():
        command = [environment / "bin" / "uv", "pip", "compile", *options, *sources, "--output-file", f"constraints/{name}"]
        subprocess.run(command, cwd=PROJECT.parent, check=True)


if __name__ == "__main__":
    main()
