// Responses that several pages use. Times are milliseconds since the epoch.

import type { Labels } from "./api";

export interface Rejection {
  reason: string;
  count: number;
  lastAt: number;
  example: string;
  fix: string;
  /** What grows fastest under a series limit. `metric` is empty if the growth spans several. */
  explosion?: { text: string; metric: string; label: string };
}

export interface Sender {
  tenant: string;
  address: string;
  agent: string;
  credential?: string;
  protocol: string;
  nodes: string[];
  samplesPerSecond: number;
  lagMs: number | null;
  lastSeen: number;
  requests: number;
  samples: number;
  rejections: Rejection[];
}

export interface Senders {
  now: number;
  senders: Sender[];
}

export interface NodeProblem {
  text: string;
  fix: string;
  alert: string;
  reason?: string;
  tenant?: string;
  /** The rule, metric, block, setting or peer that is affected. */
  object?: string;
  severity: "critical" | "warning";
}

export interface NodeStatus {
  node: string;
  error?: string;
  role?: string;
  version?: string;
  series?: number | null;
  diskFreeBytes?: number | null;
  diskDaysLeft?: number | null;
  lastUploadAt?: number | null;
  problems?: NodeProblem[];
  /** Improvements that are no problems. */
  advice?: { text: string; fix: string }[];
}

export interface Ring {
  replication_factor: number;
  incomplete: boolean;
  under_replicated: string[];
  /** The address by which a querier reaches the member `this`. */
  node?: string;
  this: number | string;
  leader?: number | null;
  /** The fraction of the series that each replica group stores. */
  group_shares?: number[];
  /** The fraction of the series that are placed by those groups. */
  groups_changeover?: number;
  members: {
    id: number | string;
    address: string;
    zone?: string;
    state: string;
    weight?: number;
    groups?: number[];
    reachable: boolean;
  }[];
}

export interface TenantUsage {
  tenant: string;
  series: number;
  samplesPerSecond: number;
  newSeries: number;
  newSeriesSeconds: number;
  limits: Record<string, number>;
}

export interface Store {
  name: string;
  lastCheck: string;
  lastError: string | null;
  labelSets: Labels[];
  minTime: number;
  maxTime: number;
}

export interface Block {
  id: string;
  minTime: number;
  maxTime: number;
  resolution: number;
  level: number;
  labels: Labels;
  series: number;
  samples: number;
  bytes: number;
  /** Known only to a process that has the bucket. */
  marks?: string[];
  quarantine?: string;
  /** When the compactor last verified the block. */
  scrubbed?: number;
  losses?: string[];
}
