package membership

import (
	"maps"
	"slices"
	"strings"

	"vmctl/node/api"
	"vmctl/node/records"
	"vmctl/store"
)

// exposures lists what the host of a node has stored besides its keys.
func (s *Service) exposures(node string) (list []api.Exposure) {
	add := func(kind, what, remedy string) {
		list = append(list, api.Exposure{Kind: kind, What: what, Remedy: remedy})
	}
	var held []string
	for _, g := range s.Guests.List() {
		if p := g.State().Record().Placement; p == nil || p.Owner == node || p.Partner == node {
			held = append(held, g.Name())
		}
	}
	if slices.Sort(held); len(s.Guests.List()) > 0 {
		add("guests", "the cloud-init data of all guests, and any disks, snapshots and TPM state of "+strings.Join(append(held, "its earlier guests"), ", "),
			"change the passwords and keys in those guests")
	}
	settings, err := s.Peers.Settings()
	if err != nil {
		add("settings", "all backup targets and console users, which cannot be listed: "+err.Error(), "change their keys and passwords")
	}
	for _, key := range slices.Sorted(maps.Keys(settings)) {
		list = append(list, exposedBySetting(key, settings[key].Value)...)
	}
	if s.hasRetiredKeys() {
		add("backup-key", "the generated keys of removed backup targets", "add each that you still need, and run `vmctl backup target rekey NAME`")
	}
	if roster := s.Peers.Members.Roster(); roster.IsActive() && roster.External != nil {
		add("etcd", "access to the external etcd, which pins no keys",
			"withdraw that access there, and run `vmctl cluster rebuild --etcd URL` with a new client certificate")
	}
	add("console-key", "the key of its web console, if it had one",
		"run `vmctl remote add --replace` on each workstation, and revoke a certificate that you have supplied")
	add("host-credentials", "the secrets of all hosts' notification targets, and any credentials for fencing devices, Ceph and a VPN in its own files",
		"change them at those services")
	return list
}

// hasRetiredKeys reports true if it cannot tell.
func (s *Service) hasRetiredKeys() bool {
	var count int
	err := s.DB.View(func(tx *store.Tx) error {
		rows, err := records.Backups.List(tx, records.RetiredKeyPrefix)
		count = len(rows)
		return err
	})
	return err != nil || count > 0
}

func exposedBySetting(key string, value []byte) (list []api.Exposure) {
	add := func(kind, what, remedy string) {
		list = append(list, api.Exposure{Kind: kind, What: what, Remedy: remedy})
	}
	switch kind, name, _ := strings.Cut(key, "/"); {
	case len(value) == 0:
	case kind == records.KindBackupTarget:
		target := decodeAs[records.BackupCatalogEntry](value).Target
		if target != nil && target.Key != "" {
			add("backup-key", "the key of backup target "+name, "run `vmctl backup target rekey "+name+"`")
		}
		if target != nil && target.SecretKey != "" {
			add("s3-credentials", "the S3 credentials of backup target "+name, "withdraw them at the provider, and give the target new ones")
		}
	case kind == records.KindAccount:
		account := decodeAs[storedAccount](value)
		if account.Salt != "" { // the hash of a token cannot be reversed
			add("password", "the password hash of user "+name, "run `vmctl console user "+name+"`")
		}
		if account.TOTPSeed != "" {
			add("totp", "the second factor of user "+name, "run `vmctl console user "+name+" --totp`")
		}
	case kind == records.KindDRSite:
		add("dr-token", "the token for site "+name, "run `vmctl dr accept --new-token` there, and `vmctl dr site add "+name+" --replace` here")
	case kind == records.KindSSO:
		if provider := decodeAs[storedSSO](value).Provider; provider.ClientSecret != "" {
			add("sso-secret", "the client secret for "+provider.Issuer, "replace it there, and run `vmctl console sso` with the new one")
		}
	}
	return list
}

// The parts of the web console's settings that this package describes.
type (
	storedAccount struct {
		Role           api.AccountRole
		Salt, TOTPSeed string
	}
	storedSSO struct {
		Provider struct{ Issuer, ClientSecret string }
	}
)
