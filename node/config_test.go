package node_test

import (
	"fmt"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"

	"vmctl/node"
	"vmctl/node/api"
	"vmctl/node/events"
	"vmctl/node/fence"
)

// TestConfigFile checks that a config file is either parsed completely or rejected, and that
// durations use the same syntax as flags.
func TestConfigFile(t *testing.T) {
	read := func(text string) (node.Config, error) {
		t.Helper()
		file := filepath.Join(t.TempDir(), "c")
		if err := os.WriteFile(file, []byte(text), 0o600); err != nil {
			t.Fatal(err)
		}
		return node.ReadConfig(file)
	}
	for text, wantText := range map[string]string{
		" name: a\nlisten: 127.0.0.1:1\n":     "continues after the end of the document",
		"name: a\n---\nlisten: 127.0.0.1:1\n": "second YAML document",
		"nmae: a\n":                           `unknown field "nmae" of the settings; did you mean "name"?`,
		"timeout: 3\n":                        "`fence: {timeout: ...}`",
		"kept-for: long\n":                    `kept-for: "long" is not a time`,
		"thresholds: {host-cup: 80}\n":        `unknown field "host-cup" of thresholds; did you mean "host-cpu"?`,
		"thresholds: {guests: [{fan: 1}]}\n":  `unknown field "fan" of a guest of thresholds`,
	} {
		_, err := read(text)
		wantError(t, text, err, api.Usage, wantText)
	}
	config, err := read("---\nname: a\nkept-for: 7d\nshutdown-timeout: 120\nkept-copies: 3\n")
	if err != nil || config.Name != "a" || config.KeptFor != 7*24*time.Hour || config.ShutdownTimeout != 2*time.Minute || config.KeptCopies != "3" {
		t.Errorf("%+v, %v", config, err)
	}
	config, err = read("thresholds: {host-cpu: 80, disk-full: 7d, guests: [{vm: db, memory: 99, checkpoint-age: 10}]}\n")
	if own := config.Thresholds; err != nil || *own.HostCPU != 80 || *own.DiskFull != 7*24*time.Hour || own.GuestMemory != nil ||
		*own.Guests[0].Memory != 99 || *own.Guests[0].CheckpointAge != 10*time.Second {
		t.Errorf("%+v, %v", own, err)
	}
	if _, err := read("# nothing yet\n"); err != nil {
		t.Error(err)
	}
}

// TestConfigWithoutSecrets checks what a support report shows of the configuration.
func TestConfigWithoutSecrets(t *testing.T) {
	config := node.Config{
		Name:   "a",
		Fence:  &fence.Device{Agent: "fence_ipmilan", Options: map[string]string{"password": "hunter2"}},
		Notify: events.NotifyConfig{{Webhook: "https://example.org/hunter2"}},
	}
	settings, err := config.WithoutSecrets()
	if err != nil || settings["name"] != "a" || settings["fence"] != "fence_ipmilan" || strings.Contains(fmt.Sprint(settings), "hunter2") {
		t.Errorf("%v, %v", settings, err)
	}
}
