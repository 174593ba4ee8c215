using System.Security.Cryptography;
using System.Text;

namespace Cairn.Tests.Support;

/// <summary>
/// Three nodes with TLS and access control. The token <c>fixed</c> has the grants that the manual gives for Cluster Sharding.
/// </summary>
public sealed class SecuredCluster : IAsyncLifetime
{
    public TestCluster Cluster { get; private set; } = null!;

    /// <summary>Trusts the nodes, and has no credentials.</summary>
    public ClientSettings Anonymous => new() { Endpoints = Cluster.Endpoints, CaFile = PathOf("ours/ca.crt") };

    public string PathOf(string name) => Path.Combine(Cluster.Directory, name);

    public async Task InitializeAsync()
    {
        Cluster = await TestCluster.StartAsync(nodes: 3);
        foreach (var authority in new[] { "ours", "foreign" })
        {
            await Cluster.RunAsync("certs", "ca", "--dir", PathOf(authority));
            await Cluster.RunAsync("certs", "client", "orders", "--dir", PathOf(authority));
        }
        await Cluster.RunAsync("certs", "client", "carts", "--dir", PathOf("ours"));
        await Cluster.RunAsync("certs", "node", "node", "--host", "127.0.0.1,cairn.test", "--dir", PathOf("ours"));
        WritePolicy("first");
        var variables = new Dictionary<string, string>
        {
            ["CAIRN_TLS__CERT_FILE"] = PathOf("ours/node.crt"),
            ["CAIRN_TLS__KEY_FILE"] = PathOf("ours/node.key"),
            ["CAIRN_TLS__CLIENT_CA_FILE"] = PathOf("ours/ca.crt"),
            ["CAIRN_AUTH__FILE"] = PathOf("auth.toml"),
            ["CAIRN_CLUSTER__SECRET"] = "a secret of the test cluster, long enough",
        };
        await Cluster.RestartWithAsync(variables, Anonymous with { Token = "fixed" });
    }

    public void WritePolicy(string rotatingToken) => Replace("auth.toml", $"""
        [principals.orders]
        certificates = ["orders"]
        write = ["order|"]

        [principals.carts]
        certificates = ["carts"]
        tokens = ["{Hash("fixed")}", "{Hash(rotatingToken)}"]
        write = ["cart|", "/sharding/", "/system/sharding/"]
        delete = ["cart|", "/sharding/", "/system/sharding/"]
        consume = ["cart|granted"]

        [principals.operator]
        tokens = ["{Hash("operator")}"]
        roles = ["admin"]
        """);

    public string Replace(string name, string text)
    {
        File.WriteAllText(PathOf("new"), text);
        File.Move(PathOf("new"), PathOf(name), overwrite: true);
        return PathOf(name);
    }

    public async Task DisposeAsync() => await Cluster.DisposeAsync();

    private static string Hash(string token) => $"sha256:{Convert.ToHexStringLower(SHA256.HashData(Encoding.UTF8.GetBytes(token)))}";
}
