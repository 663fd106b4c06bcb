package apply_test

import (
	"encoding/json"
	"maps"
	"path/filepath"
	"reflect"
	"slices"
	"strings"
	"testing"

	"vmctl/node/api"
	"vmctl/node/apply"
	"vmctl/node/service/snapshots/snapshotstest"
	"vmctl/vm/specs"
)

// useFilledSite gives the fake site an object of each kind, with every setting.
func useFilledSite(t *testing.T, guests ...specs.Spec) {
	replies, stored := siteReplies, siteSpecs
	t.Cleanup(func() { siteReplies, siteSpecs = replies, stored })

	siteSpecs = map[string]string{}
	var vms []object
	for _, spec := range guests {
		text, _ := json.Marshal(spec)
		siteSpecs[spec.Name+"-uuid"] = string(text)
		vms = append(vms, object{"name": spec.Name, "uuid": spec.Name + "-uuid"})
	}
	list, _ := json.Marshal(vms)
	siteReplies = map[string]string{
		"/v1/status": `{"node": {"name": "a"}, "cluster": {"members": [{"name": "b"}, {"name": "c"}], "grown": true, "lease_seconds": 4,
			"reprotect_after_seconds": 600, "mode": "fence", "fence_delay_seconds": 5}, "vms": ` + string(list) + `}`,
		"/v1/pools": `[{"name": "nfs", "node": "a", "location": "dir:/nfs", "shared": true}, {"name": "nfs", "node": "b", "location": "dir:/nfs", "shared": true},
			{"name": "nfs", "node": "c", "location": "dir:/nfs", "shared": true}, {"name": "ssd", "node": "b", "location": "dir:/ssd", "default": true}]`,
		"/v1/devices": `[{"name": "scale", "type": "serial", "mappings": [{"node": "b", "location": "serial:/dev/ttyS0", "problem": "unplugged"}]},
			{"name": "../x", "type": "usb", "mappings": [{"node": "a", "location": "usb:1111:2222"}, {"node": "b", "location": "usb:1111:2222"},
			{"node": "c", "location": "usb:1111:2222"}, {"node": "gone", "location": "usb:1:2"}]}]`,
		"/v1/balance": `{"auto": true}`,
		"/v1/services": `[{"name": "www", "address": "192.0.2.10/24", "gateway": "192.0.2.1", "bridge": "br0", "ports": [80], "to": ["192.0.2.11"],
			"check": "/up", "node": "b", "healthy": ["192.0.2.11:80"]}]`,
		"/v1/monitoring": `{"notify": [{"webhook": "https://pager.invalid/(withheld)", "least": "alarm"}], "thresholds": {"guests": [{"vm": "db", "cpu": 80.5}]}}`,
		"/v1/accounts": `[{"name": "anna", "role": "operate", "user": true, "totp": true},
			{"name": "ci", "role": "administer", "expires": "2030-01-31T10:00:00.5Z"}]`,
		"/v1/console": `{"listen": ":7443", "certificate": "/etc/ssl/site.pem", "key": "/etc/ssl/site.key"}`,
		"/v1/console/sso": `{"issuer": "https://id.invalid", "client_id": "vmctl", "groups_claim": "teams", "scopes": ["email"], "ca": "a\ncertificate\n",
			"roles": [{"role": "look", "group": "all"}, {"role": "administer", "group": "it"}], "device_flow": true, "trust_addresses": true}`,
		"/v1/dr": `{"sites": [{"name": "hq", "urls": ["https://hq.invalid:7443"], "pins": ["sha256//a+b="]},
			{"name": "cloud", "urls": ["https://cloud.invalid:7443"], "system_ca": true}],
			"sources": [{"name": "shop", "node": "b", "pool": "ssd", "limit_bytes": 10737418240, "used_bytes": 5, "keep_days": 7,
			"networks": {"br0": "br1"}, "pools": {"fast": "ssd"}}], "guests": [
			{"vm": "db", "uuid": "db-uuid", "site": "hq", "rpo_seconds": 90, "rate": 1250000, "if_unreachable": "wait"}]}`,
		"/v1/backup/places": `[{"name": "cloud", "url": "s3:https://s3.invalid/b", "limit_bytes": 1073741824, "lock_seconds": 2592000,
			"region": "eu-west-3", "ca": "a\ncertificate\n", "plans": [
			{"schedule": "daily"}, {"vm": "removed-uuid", "removed_vm": "old", "schedule": "daily"},
			{"vm": "db", "schedule": "hourly", "no_memory": true, "quiesce": false,
			"keep": {"last": 1, "hourly": 2, "daily": 3, "weekly": 4, "monthly": 5, "yearly": -1}}]}]`,
	}
}

func dumpAndLoad(t *testing.T) (*apply.Dump, *apply.Desired) {
	t.Helper()
	dump, err := apply.NewDump(t.Context(), api.NewRemoteClient("a", &site{t: t}))
	if err != nil {
		t.Fatal(err)
	}

	texts := map[string]string{}
	for _, file := range dump.Files {
		if filepath.Base(file.Name) != file.Name || texts[file.Name] != "" {
			t.Errorf("a file is named %q", file.Name)
		}
		texts[file.Name] = file.Text
	}
	desired, err := apply.Load(slices.Sorted(maps.Keys(texts)), func(path string) ([]byte, error) { return []byte(texts[path]), nil })
	if err != nil {
		t.Fatal(err)
	}
	return dump, desired
}

// noteKeys records for each key below a value whether any document sets it.
func noteKeys(path string, typ reflect.Type, value reflect.Value, isSet map[string]bool) {
	switch {
	case typ.Kind() == reflect.Pointer && typ.Elem().Kind() == reflect.Struct:
		noteKeys(path, typ.Elem(), reflect.Indirect(value), isSet)
	case typ.Kind() == reflect.Slice && (typ.Elem().Kind() == reflect.Struct || typ.Elem().Kind() == reflect.Pointer):
		noteKeys(path, typ.Elem(), reflect.Zero(typ.Elem()), isSet)
		for i := range value.Len() {
			noteKeys(path, typ.Elem(), value.Index(i), isSet)
		}
	case typ.Kind() == reflect.Struct:
		if !value.IsValid() {
			value = reflect.Zero(typ)
		}
		for i := range typ.NumField() {
			field := typ.Field(i)
			key, _, _ := strings.Cut(field.Tag.Get("yaml"), ",")
			if field.IsExported() && key != "-" && field.Name != "Header" {
				noteKeys(strings.TrimSuffix(path+"."+key, "."), field.Type, value.Field(i), isSet)
			}
		}
	default:
		isSet[path] = isSet[path] || !value.IsZero()
	}
}

// TestDumpCoversEveryKindAndKey fails for a new kind or key of apply until the dump writes it, or it is listed here.
func TestDumpCoversEveryKindAndKey(t *testing.T) {
	uefi := specs.Spec{Name: "web", Firmware: specs.FirmwareUEFI, SecureBoot: new(true), TPM: new(true)}
	useFilledSite(t, append(snapshotstest.FilledSpecs(), specs.Spec{Name: "db"}, uefi)...)
	dump, desired := dumpAndLoad(t)

	isSet := map[string]bool{}
	kinds := reflect.ValueOf(desired).Elem()
	for i := range kinds.NumField() {
		name := kinds.Type().Field(i).Name
		if !slices.Contains([]string{"defaults", "fileOf", "problems"}, name) { // each guest is written in full
			noteKeys(name, kinds.Field(i).Type(), kinds.Field(i), isSet)
		}
	}
	maps.DeleteFunc(isSet, func(key string, isSet bool) bool { return isSet || strings.HasPrefix(key, "guests.attachments.") })
	secrets := lines{"guests.append", "guests.cloud_init.network_config", "guests.cloud_init.password", "guests.cloud_init.user_data"}
	bookkeeping := lines{"guests.cdroms.copy", "guests.cloud_init.cloned", "guests.cloud_init.revision", "guests.disks.volume", "guests.no_udp_offloads"}
	onTheClient := lines{"guests.defaults", "targets.ca_file", "targets.credentials", "targets.key_file", "targets.profile"}
	onTheClient = append(onTheClient, "accounts.password_file", "accounts.token_file", "drSites.token_file", "drSources.token_file", "sso.client_secret_file")
	bookkeeping = append(bookkeeping, "drSites.fingerprints", "clusters.bias", "witnesses.address") // pins replace the first, and the others go with other modes
	onTheClient = append(onTheClient, "witnesses.token_file")
	expectLines(t, "keys that the dump drops", slices.Sorted(maps.Keys(isSet)), slices.Sorted(slices.Values(slices.Concat(secrets, bookkeeping, onTheClient))))

	var needed lines
	for _, s := range dump.Secrets {
		needed = append(needed, s.File+" "+strings.Join(s.Keys, " "))
	}
	expectLines(t, "secrets", needed, lines{
		"guest-base.yaml cloud_init.network_config", "guest-till.yaml append cloud_init.password cloud_init.user_data",
		"backup-target-cloud.yaml key_file credentials", "dr-site-hq.yaml token_file", "dr-site-cloud.yaml token_file", "dr-source-shop.yaml token_file",
		"monitoring-settings.yaml notify.webhook", "user-anna.yaml password_file", "token-ci.yaml token_file", "sso-provider.yaml client_secret_file",
	})
	expectLines(t, "warnings", dump.Warnings, lines{
		"backup-target cloud: the schedule of the removed guest old is left out",
		"user anna: on a new site, add the second factor again with `vmctl console user anna --totp`",
	})
}

func TestDumpOfEveryKindChangesNothing(t *testing.T) {
	stale := specs.Spec{Name: "db", Recovery: specs.Recovery{Home: "gone", After: []string{"removed"}}}
	useFilledSite(t, stale)
	_, desired := dumpAndLoad(t)
	plan, err := apply.NewPlan(t.Context(), api.NewRemoteClient("a", &site{t: t}), desired, apply.Options{})
	if err != nil {
		t.Fatal(err)
	}
	for _, change := range plan.Changes {
		if change.Kind != "guest" { // only a real agent normalizes a spec
			t.Error(describe(change))
		}
	}
}

func TestDumpKeepsTextAsText(t *testing.T) {
	for _, text := range []string{
		"x\n---\nname: db\nstate: absent\n", "  indented\n\tand\r\nmore\n\n", "no", "1.10", "0x10", "1e3", "null", "~", "<<", "*a", "&a b", "!!binary x",
		"a: b", "a:", "# c", "{a}", "[a]", "'", `"\`, "2027-01-31", "a\u2028---\u2029b", "\ufeffé🙂", "...", "%YAML 1.1", "$(id) `id`",
	} {
		useFilledSite(t, specs.Spec{Name: "db", Description: text, Labels: map[string]string{"on": "no", "1.10": "1.10", "null": "null", "token": "kept"}})
		_, desired := dumpAndLoad(t)
		guests := reflect.ValueOf(desired).Elem().FieldByName("guests")
		loaded := guests.Index(0).Elem()
		if got := loaded.FieldByName("Description").String(); got != text || guests.Len() != 1 || loaded.FieldByName("Labels").Len() != 4 {
			t.Errorf("%q has become %q, with the labels %v", text, got, loaded.FieldByName("Labels"))
		}
	}
}
