# From the repository's root: docker build --file docs/deploy/Dockerfile --tag everwrite:0.7.0 .

FROM python:3.14-bookworm AS build
WORKDIR /src
COPY LICENSE README.md pyproject.toml setup.py ./
COPY engine engine
COPY server server
COPY wheels wheels
RUN python3 -m venv /opt/everwrite && /opt/everwrite/bin/pip install --no-cache-dir '.[kafka,s3,geoip,chinese]'

FROM python:3.14-slim-bookworm
RUN useradd --uid 10001 --user-group --no-create-home everwrite \
    && install --directory --owner everwrite --group everwrite /var/lib/everwrite
COPY --from=build /opt/everwrite /opt/everwrite
ENV PATH=/opt/everwrite/bin:$PATH
USER 10001:10001
VOLUME /var/lib/everwrite
# Redis clients, HTTP, peers
EXPOSE 7379 7380 7381
ENTRYPOINT ["everwrite"]
# A single node. It refuses to start without EVERWRITE_PASSWORD.
CMD ["serve", "--host=*", "--data=/var/lib/everwrite"]
