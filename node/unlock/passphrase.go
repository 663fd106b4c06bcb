package unlock

import (
	"context"
	"os"
	"path/filepath"
	"slices"
	"strings"
	"time"

	"vmctl/store/mounts"
	"vmctl/vm/disk"
)

const inspectTimeout = 2 * time.Second

// WhyMayNeedPassphrase names an open LUKS volume, or one of the paths in fscrypt, that nothing is known to unlock at the next
// boot. It returns "" if there is none. Clevis and a site's own scripts cannot be recognized.
func WhyMayNeedPassphrase(ctx context.Context, paths []string) string {
	if name := luksWithoutKey("/sys", disk.ReadCrypttab()); name != "" {
		return "/etc/crypttab has no key for the LUKS volume " + name
	}
	ctx, cancel := context.WithTimeout(ctx, inspectTimeout)
	defer cancel()
	for _, path := range paths {
		if has, _ := disk.WithinDeadline(ctx, "the storage of "+path, func() (bool, error) { return mounts.HasFscrypt(path), nil }); has {
			return path + " is encrypted with fscrypt"
		}
	}
	return ""
}

func luksWithoutKey(sysfs string, crypttab []disk.CrypttabEntry) string {
	devices, _ := filepath.Glob(sysfs + "/block/dm-*/dm")
	for _, device := range devices {
		id, _ := os.ReadFile(device + "/uuid")
		text, _ := os.ReadFile(device + "/name")
		name := strings.TrimSpace(string(text))
		hasKey := func(e disk.CrypttabEntry) bool { return e.Name == name && unlocksItself(e) }
		if strings.HasPrefix(string(id), "CRYPT-LUKS") && !slices.ContainsFunc(crypttab, hasKey) {
			return name
		}
	}
	return ""
}

// unlocksItself does not trust a key script or a TPM, which may ask for a passphrase or a PIN.
func unlocksItself(e disk.CrypttabEntry) bool {
	asks := func(option string) bool { return option == "noauto" || strings.HasPrefix(option, "keyscript=") }
	return filepath.IsAbs(e.KeyFile) && !slices.ContainsFunc(e.Options, asks)
}
