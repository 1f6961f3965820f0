"""TLS contexts for clients: the Python client, the CLI, webhooks and etcd."""

import os
import ssl

__all__ = ["File", "tls_context", "tls_failure"]

File = str | os.PathLike[str]


def tls_context(ca: File | None = None, cert: File | None = None, key: File | None = None) -> ssl.SSLContext:
    """A client context that verifies servers against the PEM file `ca`, or else the system's authorities.

    `cert` is a client certificate, and `key` its private key unless `cert` contains it. Raises OSError, which names
    the file, if one is unusable.
    """
    try:
        context = ssl.create_default_context(cafile=ca)
    except OSError as error:
        raise OSError(f"cannot load the certificate authority {ca}: {error.strerror or error}") from None
    # This default flag rejects an authority from a plain `openssl req -x509`: it has no key usage.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    if cert is not None:
        try:
            context.load_cert_chain(cert, key, password=_refuse_passphrase)
        except OSError as error:
            files = f"{cert} with the key in {key or 'the same file'}"
            raise OSError(f"cannot load the client certificate {files}: {error.strerror or error}") from None
    elif key is not None:
        raise OSError(f"the key {key} needs a client certificate")
    return context


def tls_failure(error: BaseException) -> str | None:
    """Describe the TLS error that caused `error`; None if there is none."""
    inner: BaseException | None = error
    while inner is not None:
        if isinstance(inner, ssl.SSLCertVerificationError):
            return f"the server's certificate is not trusted (certificate verify failed: {inner.verify_message})"
        if isinstance(inner, ssl.SSLError) and (reason := getattr(inner, "reason", None)) and "EOF" not in reason:
            text = reason.lower().replace("_", " ")
            if "certificate" in text or "unknown ca" in text:
                return f"the server requires a client certificate that it trusts ({text})"
            return f"TLS failed ({text}): does this port use TLS?"
        inner = inner.__cause__ or inner.__context__
    return None


def _refuse_passphrase() -> bytes:
    # OpenSSL would prompt at the terminal.
    raise OSError("the key is encrypted")
