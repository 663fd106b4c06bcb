package cli

import (
	"os"
	"slices"
	"strings"
	"testing"
)

// textFileFlags has, for each flag whose file a command reads as text, the command lines that end in that flag.
var textFileFlags = map[string][]string{
	"cloud-init":     {"vm create web", "vm set web"},
	"network-config": {"vm create web", "vm set web"},
	"ssh-key":        {"vm create web --user anna"},
	"file":           {"vm create", "apply --file web.yaml"},
	"key-file":       {"backup target add nas dir:/mnt/nas", "backup target rekey nas"},
	"credentials":    {"backup target add nas s3://bucket"},
	"ca-file":        {"backup target add nas s3://bucket --credentials aws", "console sso"},
	"secret-file":    {"console sso"},
	"etcd-ca":        {"cluster grow --etcd https://127.0.0.1:1"},
	"etcd-cert":      {"cluster grow --etcd https://127.0.0.1:1"},
	"etcd-key":       {"cluster grow --etcd https://127.0.0.1:1"},
}

// otherFileFlags name a file that is binary, that the agent or ssh reads, that is written, or whose settings are all optional.
var otherFileFlags = strings.Fields("image cdrom kernel initrd package certificate key identity metrics-file config")

func TestEveryFileFlagIsKnown(t *testing.T) {
	for path, command := range visibleCommands() {
		for _, flag := range command.Flags {
			name := flag.Names()[0]
			if placeholderOf(flag) == "FILE" && textFileFlags[name] == nil && !slices.Contains(otherFileFlags, name) {
				t.Errorf("vmctl %s --%s: read the file with package parse, and add the flag to textFileFlags", path, name)
			}
		}
	}
}

func TestEmptyFileIsNeverAValue(t *testing.T) {
	withoutAWS(t)
	t.Chdir(t.TempDir())
	startFakeAgent(t, exampleVM)
	for name, text := range map[string]string{
		"nothing": "", "blanks": " \r\n", "mark": "\ufeff\n", "invisible": "\u200b\n",
		"web.yaml": "name: web\n", "aws": "[default]\naws_access_key_id=a\naws_secret_access_key=b\n",
	} {
		if err := os.WriteFile(name, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
	}

	for flag, lines := range textFileFlags {
		for _, line := range lines {
			for _, file := range []string{"nothing", "blanks", "mark", "invisible"} {
				expectUsageError(t, line+" --"+flag+" "+file, file+" is empty")
			}
		}
	}
}
