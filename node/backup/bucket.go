package backup

import (
	"fmt"

	"vmctl/node/records"
)

// bucketWarnings returns warnings about S3 settings that will fail later or on the peer.
func (b *Backups) bucketWarnings(p records.BackupTarget) (warnings []string) {
	if p.SessionToken != "" {
		warnings = append(warnings, fmt.Sprintf("backups to place %s fail when its session token expires: add the place again with a new token before then", p.Name))
	}
	if p.SessionToken+p.CA == "" || b.Commands.Exchange == nil {
		return warnings
	}
	if peerInfo, lastSeen := b.Commands.Exchange.PeerInfo(); lastSeen != 0 && !peerInfo.Buckets {
		warnings = append(warnings, fmt.Sprintf("the other node's vmctl knows neither session tokens nor private CAs: until it is upgraded, the guests that it runs cannot be backed up to place %s", p.Name))
	}
	return warnings
}
