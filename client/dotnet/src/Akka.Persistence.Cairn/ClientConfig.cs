using Akka.Actor;
using Akka.Configuration;
using Cairn.Client;

namespace Akka.Persistence.Cairn;

/// <summary>
/// The settings of one plugin's client. A key comes from the first section that has it: the <c>client</c> of each given plugin, then
/// <c>cairn.client</c>. Otherwise it comes from its variable.
/// </summary>
internal sealed class ClientConfig
{
    private static readonly Dictionary<string, string> Variables = new()
    {
        ["endpoints"] = "CAIRN_ENDPOINTS",
        ["tls.ca-file"] = "CAIRN_TLS_CA",
        ["tls.cert-file"] = "CAIRN_TLS_CERT",
        ["tls.key-file"] = "CAIRN_TLS_KEY",
        ["tls.server-name"] = "CAIRN_TLS_SERVER_NAME",
        ["token-file"] = "CAIRN_TOKEN_FILE",
        ["token"] = "CAIRN_TOKEN",
    };

    private readonly Section[] _sections;
    private readonly Func<string, string?> _environment;

    public ClientConfig(Config root, Section[] plugins, Func<string, string?> environment)
    {
        _environment = environment;
        _sections = [.. plugins.Append(Section.Of(root, "cairn")).Select(parent => parent.Child("client"))];
        foreach (var section in _sections)
        {
            section.RefuseKeysExcept(["endpoints", "timeout", "tls", "token", "token-file", "allow-plaintext-token"]);
            section.Child("tls").RefuseKeysExcept(["enabled", "ca-file", "cert-file", "key-file", "server-name"]);
        }
    }

    public static CairnClient ClientFor(ActorSystem system, params Section[] plugins)
    {
        var config = new ClientConfig(system.Settings.Config, plugins, Environment.GetEnvironmentVariable);
        try
        {
            return CairnPersistence.For(system).ClientFor(config.Settings());
        }
        catch (InvalidSettingException error)
        {
            throw Section.Invalid(config.SourceOf(error.Key), error.Problem);
        }
    }

    public ClientSettings Settings()
    {
        // A plugin's own token must win over a shared file, which may be meant for another cluster.
        var nearest = _sections.FirstOrDefault(section => section.Has("token") || section.Has("token-file"));
        var settings = new ClientSettings
        {
            Endpoints = SectionOf("endpoints")?.List("endpoints") ?? Variable("endpoints") ?? "",
            Tls = SectionOf("tls.enabled")?.Flag("tls.enabled") ?? false,
            CaFile = Text("tls.ca-file"),
            CertFile = Text("tls.cert-file"),
            KeyFile = Text("tls.key-file"),
            ServerName = Text("tls.server-name"),
            TokenFile = nearest?.Has("token-file") == false ? null : Text("token-file"),
            Token = Text("token"),
            AllowPlaintextToken = SectionOf("allow-plaintext-token")?.Flag("allow-plaintext-token") ?? false,
        };
        return SectionOf("timeout") is { } section ? settings with { Timeout = section.Duration("timeout") } : settings;
    }

    private Section? SectionOf(string key) => _sections.FirstOrDefault(section => section.Has(key));

    private string? Text(string key) => SectionOf(key) is { } section ? section.Text(key) : Variable(key);

    private string? Variable(string key) => _environment(Variables[key]) is { Length: > 0 } value ? value : null;

    private string SourceOf(string key) =>
        SectionOf(key) is { } section ? section.PathOf(key)
        : Variables.TryGetValue(key, out var variable) ? $"cairn.client.{key} (or {variable})"
        : $"cairn.client.{key}";
}
