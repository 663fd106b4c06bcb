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
	if p.SessionToken+p.CA == "" || b.Commands.RecordSyncer == nil {
		return warnings
	}
	if peerInfo, lastSeen := b.Commands.RecordSyncer.PeerInfo(b.Commands.Members.PeerName()); lastSeen != 0 && !peerInfo.SupportsS3Options {
		warnings = append(warnings, fmt.Sprintf("the other node's vmctl supports neither session tokens nor private CAs: until it is upgraded, its guests cannot be backed up to target %s", p.Name))
	}
	return warnings
}
