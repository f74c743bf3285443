# The image of containers and pods. Its context has rolecall in `rolecall/`, and in `needed/` its requirements.
ARG BASE
FROM ${BASE}
# To install; containers run as the user that the application names.
USER 0
COPY needed /tmp/needed
RUN if [ -n "$(ls /tmp/needed/wheels)" ]; then set -- --no-index --find-links /tmp/needed/wheels; fi; \
    python -m pip install --no-cache-dir --root-user-action=ignore "$@" -r /tmp/needed/requirements.txt \
    && rm -rf /tmp/needed
COPY rolecall /opt/rolecall/rolecall
ENV PYTHONPATH=/opt/rolecall${PYTHONPATH:+:$PYTHONPATH}
# The import compiles what it needs of Python itself, whose images come without: containers cannot keep it.
RUN python -m compileall -q /opt/rolecall && python -c "import rolecall.engines.node.process"
ENV PYTHONDONTWRITEBYTECODE=1
