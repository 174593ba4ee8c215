using System.Net.Security;
using System.Security.Cryptography;
using System.Security.Cryptography.X509Certificates;

namespace Cairn.Client;

/// <summary>The contents of a client's token and certificate files at one moment.</summary>
internal sealed class Credentials
{
    private const int FileBytesMax = 1 << 20;

    private readonly (string? Ca, string? Cert, string? Key, string? Token) _texts;
    private readonly X509Certificate2Collection? _authorities;
    private readonly SslStreamCertificateContext? _identity;

    private Credentials(ClientSettings settings, (string? Ca, string? Cert, string? Key, string? Token) texts)
    {
        _texts = texts;
        Token = texts.Token?.Trim();
        if (Token is not null && (Token.Length == 0 || Token.AsSpan().ContainsAnyExceptInRange('!', '~')))
        {
            throw new InvalidSettingException(
                settings.TokenFile is null ? "token" : "token-file",
                $"{settings.TokenFile ?? "it"} must hold one token, as written by `cairn auth token`");
        }
        if (texts.Ca is not null)
        {
            _authorities = Certificates(texts.Ca, "tls.ca-file", settings.CaFile);
        }
        if (texts.Cert is not null)
        {
            var chain = Certificates(texts.Cert, "tls.cert-file", settings.CertFile);
            _identity = SslStreamCertificateContext.Create(WithKey(texts.Cert, texts.Key, settings), chain, offline: true);
        }
    }

    public string? Token { get; }

    /// <summary>Reads the files. Returns <paramref name="previous"/> if they have not changed.</summary>
    /// <exception cref="InvalidSettingException">Also if a rotation has replaced only one of a certificate and its key.</exception>
    public static Credentials Read(ClientSettings settings, Credentials? previous = null)
    {
        var texts = (
            Text("tls.ca-file", settings.CaFile),
            Text("tls.cert-file", settings.CertFile),
            Text("tls.key-file", settings.KeyFile),
            Text("token-file", settings.TokenFile) ?? settings.Token);
        return previous is not null && previous._texts == texts ? previous : new Credentials(settings, texts);
    }

    public SslClientAuthenticationOptions SslOptions()
    {
        var options = new SslClientAuthenticationOptions { ClientCertificateContext = _identity };
        if (_authorities is not null)
        {
            options.CertificateChainPolicy = new X509ChainPolicy
            {
                TrustMode = X509ChainTrustMode.CustomRootTrust,
                RevocationMode = X509RevocationMode.NoCheck,
                DisableCertificateDownloads = true,
            };
            options.CertificateChainPolicy.CustomTrustStore.AddRange(_authorities);
        }
        return options;
    }

    private static X509Certificate2Collection Certificates(string pem, string key, string? file)
    {
        try
        {
            var certificates = new X509Certificate2Collection();
            certificates.ImportFromPem(pem);
            return certificates.Count > 0 ? certificates : throw new CryptographicException();
        }
        catch (CryptographicException)
        {
            throw new InvalidSettingException(key, $"{file} must hold certificates in PEM format");
        }
    }

    private static X509Certificate2 WithKey(string certificate, string? key, ClientSettings settings)
    {
        try
        {
            using var pair = X509Certificate2.CreateFromPem(certificate, key);
            // TLS on Windows cannot use a key that was loaded from PEM.
            return new X509Certificate2(pair.Export(X509ContentType.Pkcs12));
        }
        catch (Exception error) when (error is CryptographicException or ArgumentException)
        {
            throw new InvalidSettingException(
                "tls.key-file", $"{settings.KeyFile} must hold the unencrypted PEM key of {settings.CertFile}");
        }
    }

    private static string? Text(string key, string? path)
    {
        if (path is null)
        {
            return null;
        }
        try
        {
            using var file = new FileStream(path, FileMode.Open, FileAccess.Read, FileShare.ReadWrite | FileShare.Delete);
            var bytes = new byte[file.Length <= FileBytesMax ? file.Length : throw new NotSupportedException()];
            file.ReadExactly(bytes);
            using var reader = new StreamReader(new MemoryStream(bytes));
            // Concatenated files can have a byte order mark between them.
            return reader.ReadToEnd().Replace("\uFEFF", "", StringComparison.Ordinal);
        }
        catch (Exception error) when (error is IOException or UnauthorizedAccessException or NotSupportedException or ArgumentException)
        {
            // Neither the path nor the error's message, because the secret itself may have been given in place of its file.
            throw new InvalidSettingException(key, error switch
            {
                FileNotFoundException or DirectoryNotFoundException or PathTooLongException => "there is no such file; give its path",
                UnauthorizedAccessException => "it is a directory, or this user may not read it",
                _ => $"it must be the path of a regular file of at most 1 MiB ({error.GetType().Name})",
            });
        }
    }
}
