using System.Text;
using System.Text.Json;

namespace Akka.Persistence.Cairn.Hosting;

/// <summary>How a plugin reaches the cluster. A value that is null comes from <c>cairn.client</c> or from its variable.</summary>
public sealed class CairnClientOptions
{
    /// <summary>The client addresses of nodes or load balancers, as <c>host:port</c>, separated by commas. One is enough.</summary>
    public string? Endpoints { get; set; }

    /// <summary>The total time for one call, with its retries. 15 s by default.</summary>
    public TimeSpan? Timeout { get; set; }

    /// <summary>Turns TLS on. So do an endpoint that starts with <c>https://</c> and every other TLS option.</summary>
    public bool? Tls { get; set; }

    /// <summary>A PEM file with the certificate authorities to trust. By default, those of the operating system.</summary>
    public string? CaFile { get; set; }

    /// <summary>A PEM file with the client's certificate, for mutual TLS.</summary>
    public string? CertFile { get; set; }

    /// <summary>A PEM file with the unencrypted key of <see cref="CertFile"/>.</summary>
    public string? KeyFile { get; set; }

    /// <summary>The name to expect in every node's certificate. By default, the endpoint's host.</summary>
    public string? ServerName { get; set; }

    /// <summary>A file with a bearer token.</summary>
    public string? TokenFile { get; set; }

    /// <summary>A fixed bearer token, used if there is no file. <c>akka.log-config-on-start</c> would log it.</summary>
    public string? Token { get; set; }

    /// <summary>Allows a token without TLS, where anyone on the network path can read it.</summary>
    public bool? AllowPlaintextToken { get; set; }

    internal StringBuilder AppendTo(StringBuilder hocon) => hocon
        .Setting("client.endpoints", Endpoints)
        .Setting("client.timeout", Timeout is { } timeout ? FormattableString.Invariant($"{(long)timeout.TotalMilliseconds}ms") : null)
        .Setting("client.tls.enabled", Tls)
        .Setting("client.tls.ca-file", CaFile)
        .Setting("client.tls.cert-file", CertFile)
        .Setting("client.tls.key-file", KeyFile)
        .Setting("client.tls.server-name", ServerName)
        .Setting("client.token-file", TokenFile)
        .Setting("client.token", Token)
        .Setting("client.allow-plaintext-token", AllowPlaintextToken);
}

internal static class Hocon
{
    /// <summary>Appends a line unless the value is null. A JSON value is a HOCON value, so any text stays text.</summary>
    public static StringBuilder Setting(this StringBuilder hocon, string key, object? value) =>
        value is null ? hocon : hocon.Append(key).Append(" = ").AppendLine(JsonSerializer.Serialize(value));

    /// <summary>The base options write this line if no serializer is chosen, which would override one that is chosen in HOCON.</summary>
    public static StringBuilder WithoutNullSerializer(this StringBuilder hocon) => hocon.Replace("\nserializer = null", "\n");
}
