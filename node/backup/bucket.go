package backup

import (
	"fmt"

	"vmctl/node/records"
)

// bucketWarnings returns warnings about S3 settings that will fail later or on the peer.
func (b *Manager) bucketWarnings(p records.BackupTarget) (warnings []string) {
	if p.SessionToken != "" {
		warnings = append(warnings, fmt.Sprintf("backups to target %s will fail when its session token expires: add the target again with a new token before then", p.Name))
	}
	for _, node := range b.Peers.Names() {
		if info, received := b.Peers.KnownInfo(node); p.SessionToken+p.CA != "" && received && !info.SupportsS3Options {
			warnings = append(warnings, fmt.Sprintf("the vmctl of node %s supports neither session tokens nor private CAs: "+
				"until it is upgraded, its guests cannot be backed up to target %s", node, p.Name))
		}
	}
	return warnings
}
