package backup

import (
	"strings"

	"vmctl/node/backupconfig"
)

// Directories returns the paths of the backup targets that each host must mount.
func (c *Catalog) Directories() (dirs []string, _ error) {
	targets, err := c.targets()
	for _, target := range targets {
		if dir, ok := strings.CutPrefix(backupconfig.CanonicalURL(target.URL), backupconfig.DirectoryScheme); ok {
			dirs = append(dirs, dir)
		}
	}
	return dirs, err
}
