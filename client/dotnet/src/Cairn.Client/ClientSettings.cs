using System.Globalization;
using System.Net;
using System.Text.RegularExpressions;

namespace Cairn.Client;

/// <summary>How to reach a cluster. The files are read again within 2 s of a change.</summary>
public sealed partial record ClientSettings
{
    /// <summary>The client addresses of nodes or load balancers, as <c>host:port</c>, separated by commas. One is enough.</summary>
    public required string Endpoints { get; init; }

    /// <summary>The total time for one call, with its retries. Snapshots get 1 s more per 2 MiB, and subscriptions 15 s more.</summary>
    public TimeSpan Timeout { get; init; } = TimeSpan.FromSeconds(15);

    /// <summary>Turns TLS on. So do an endpoint that starts with <c>https://</c> and every other TLS setting.</summary>
    public bool Tls { get; init; }

    /// <summary>A PEM file with the certificate authorities to trust. By default, those of the operating system.</summary>
    public string? CaFile { get; init; }

    /// <summary>A PEM file with the client's certificate, for mutual TLS.</summary>
    public string? CertFile { get; init; }

    /// <summary>A PEM file with the unencrypted key of <see cref="CertFile"/>.</summary>
    public string? KeyFile { get; init; }

    /// <summary>The name to expect in every node's certificate. By default, the endpoint's host.</summary>
    public string? ServerName { get; init; }

    /// <summary>A file with a bearer token.</summary>
    public string? TokenFile { get; init; }

    /// <summary>A fixed bearer token, used if there is no file.</summary>
    public string? Token { get; init; }

    /// <summary>Allows a token without TLS, where anyone on the network path can read it.</summary>
    public bool AllowPlaintextToken { get; init; }

    internal bool UsesTls =>
        Tls || (CaFile ?? CertFile ?? ServerName) is not null || Endpoints.Contains("https://", StringComparison.Ordinal);

    /// <summary>Leaves out the token.</summary>
    public override string ToString() => Endpoints;

    /// <summary>Checks everything but the contents of the files, and returns the endpoints.</summary>
    internal DnsEndPoint[] Validate()
    {
        var endpoints = Endpoints.Split(',', StringSplitOptions.TrimEntries | StringSplitOptions.RemoveEmptyEntries);
        if (endpoints.Length == 0)
        {
            throw new InvalidSettingException("endpoints", "no endpoint is set; name at least one node, as in \"127.0.0.1:7101\"");
        }
        if (Timeout < TimeSpan.FromMilliseconds(100) || Timeout > TimeSpan.FromDays(1))
        {
            throw new InvalidSettingException("timeout", "it must be between 100 ms and one day, as in 15s");
        }
        if ((CertFile is null) != (KeyFile is null))
        {
            throw new InvalidSettingException(
                CertFile is null ? "tls.cert-file" : "tls.key-file", "mutual TLS needs both a certificate file and a key file");
        }
        if (ServerName is not null && Uri.CheckHostName(ServerName) == UriHostNameType.Unknown)
        {
            throw new InvalidSettingException("tls.server-name", "write a host name without a port, as in \"cairn.example.com\"");
        }
        if ((TokenFile ?? Token) is not null && !UsesTls && !AllowPlaintextToken)
        {
            throw new InvalidSettingException(
                TokenFile is null ? "token" : "token-file", "a token needs TLS; turn TLS on, or set allow-plaintext-token");
        }
        return [.. endpoints.Select(ParseEndpoint).Distinct()];
    }

    private static DnsEndPoint ParseEndpoint(string text)
    {
        var match = EndpointPattern().Match(text);
        var port = match.Success ? int.Parse(match.Groups["port"].Value, CultureInfo.InvariantCulture) : 0;
        var host = match.Groups["host"].Value;
        if (port is < 1 or > IPEndPoint.MaxPort || Uri.CheckHostName(host) == UriHostNameType.Unknown)
        {
            // A URL or a database's connection string may hold a password.
            var quoted = text.AsSpan().ContainsAny('@', '=') ? "the value" : $"\"{text}\"";
            throw new InvalidSettingException("endpoints", $"{quoted} is not an endpoint; write host:port, as in \"127.0.0.1:7101\"");
        }
        return new DnsEndPoint(host, port);
    }

    [GeneratedRegex(@"^(https?://)?((?<host>[\w.-]+)|\[(?<host>[0-9a-fA-F:.]+)\]):(?<port>[0-9]{1,5})/?$")]
    private static partial Regex EndpointPattern();
}
