# Image of a node, which also has the `coord` command.  Build it in the top directory of the repository:
#
#   docker build -f deploy/Dockerfile -t coord .
#
# With podman or buildah, add `--format docker`: the default format has no health check.

# Any image with Python 3.14 or newer and the module venv.
ARG PYTHON_IMAGE=docker.io/library/python:3.15-slim

FROM ${PYTHON_IMAGE} AS build
WORKDIR /src
COPY pyproject.toml README.md LICENSE ./
COPY constraints/dev.txt constraints.txt
COPY migrations migrations
COPY integrations integrations
COPY coord_core coord_core
# pip builds the wheel, and installs it with the releases that the tests use.  The image gets neither pip nor the sources.
RUN python3 -m venv /build \
 && python3 -m venv --without-pip /opt/coord \
 && /build/bin/pip --python /opt/coord/bin/python3 install --no-cache-dir --constraint constraints.txt '.[console,mysql,postgresql]'

FROM ${PYTHON_IMAGE}
COPY --from=build /opt/coord /opt/coord
COPY deploy/coord.toml /etc/coord/coord.toml
COPY deploy/healthcheck.py /opt/coord/healthcheck.py
# Kubernetes can check that a user is not root only if the image has its number, not its name.
RUN install -d -o 10001 -g 10001 -m 700 /var/lib/coord
USER 10001:10001
ENV PATH=/opt/coord/bin:$PATH COORD_CONFIG=/etc/coord/coord.toml PYTHONUNBUFFERED=1
VOLUME /var/lib/coord
EXPOSE 7400 7480 7490
# Some engines restart a node that fails this check.  So it asks /livez: a node without a majority must go on.
HEALTHCHECK --interval=15s --timeout=8s --start-period=30s CMD ["python3", "/opt/coord/healthcheck.py", "/livez"]
ENTRYPOINT ["coord"]
CMD ["server"]
