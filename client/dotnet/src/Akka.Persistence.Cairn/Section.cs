using Akka.Configuration;
using Akka.Configuration.Hocon;

namespace Akka.Persistence.Cairn;

/// <summary>A section of the configuration, whose errors name the full key.</summary>
internal sealed class Section(string path, Config? config)
{
    private readonly Config _config = config ?? Config.Empty;

    public static Section Of(Config root, string path) => new Section("", root).Child(path);

    public static ConfigurationException Invalid(string name, string problem) => new($"Invalid setting {name}: {problem}");

    public ConfigurationException InvalidKey(string key, string problem) => Invalid(PathOf(key), problem);

    public string PathOf(string key) => path.Length == 0 ? key : $"{path}.{key}";

    public Section Child(string key) =>
        !Has(key) ? new(PathOf(key), null)
        : _config.GetValue(key).IsObject() ? new(PathOf(key), _config.GetValue(key).ToConfig())
        : throw InvalidKey(key, "it must be a section in braces");

    public Section WithDefaults(Config defaults) => new(path, _config.WithFallback(defaults));

    public bool Has(string key) => !_config.IsEmpty && _config.HasPath(key);

    /// <summary>Null if the value is null or empty.</summary>
    public string? Text(string key)
    {
        var text = Read(key, "text", value => value.IsString() ? value.GetString() : throw new FormatException());
        return string.IsNullOrEmpty(text) ? null : text;
    }

    /// <summary>The items of a list, separated by commas, or else the text.</summary>
    public string List(string key) =>
        Read(key, "a list or text", value => value.IsString() ? value.GetString() ?? "" : string.Join(',', value.GetStringList()));

    public bool Flag(string key) => Read(key, "on or off", value => value.GetBoolean());

    public TimeSpan Duration(string key) => Read(key, "a duration, as in 15s", value => value.GetTimeSpan(allowInfinite: false));

    /// <summary>A misspelled key would silently leave its default in force.</summary>
    public void RefuseKeysExcept(IEnumerable<string> known)
    {
        var keys = known.ToHashSet();
        if (!_config.IsEmpty && _config.Root.GetObject().Items.Keys.FirstOrDefault(key => !keys.Contains(key)) is { } unknown)
        {
            throw InvalidKey(unknown, $"there is no such key; the keys are {string.Join(", ", keys.Order(StringComparer.Ordinal))}");
        }
    }

    private T Read<T>(string key, string expected, Func<HoconValue, T> parse)
    {
        try
        {
            return parse(_config.GetValue(key));
        }
        catch (Exception)
        {
            // The parser's exceptions have no common type, and may quote a token.
            throw InvalidKey(key, $"it must be {expected}");
        }
    }
}
