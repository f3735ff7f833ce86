-- The tables of an Outlast participant on MariaDB or MySQL. Run this file if the participant may not create tables
-- itself. Keep the comments after COLLATE: each server reads the name of its own collation there.

-- Required for every participant.
CREATE TABLE IF NOT EXISTS outlast_branches(
  cluster varchar(24) NOT NULL, number bigint NOT NULL, branch varchar(64) NOT NULL,
  state varchar(16) NOT NULL, result mediumtext, reason text, retryable boolean NOT NULL DEFAULT 0,
  at timestamp(6) NOT NULL DEFAULT current_timestamp(6),
  PRIMARY KEY (cluster, number, branch), CONSTRAINT outlast_state CHECK (state IN ('committed', 'aborted', 'read_only'))
) ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE /*M! utf8mb4_nopad_bin */ /*!80030 utf8mb4_0900_bin */;
CREATE TABLE IF NOT EXISTS outlast_horizons(
  cluster varchar(24) PRIMARY KEY, epoch bigint NOT NULL, floor bigint NOT NULL
) ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE /*M! utf8mb4_nopad_bin */ /*!80030 utf8mb4_0900_bin */;

-- Required for sagas and event handlers.
CREATE TABLE IF NOT EXISTS outlast_step(
  cluster varchar(24) NOT NULL, number bigint NOT NULL, branch varchar(64) NOT NULL,
  state varchar(16) NOT NULL, kind varchar(16) NOT NULL DEFAULT 'step', after text NOT NULL DEFAULT ('[]'),
  deciding int NOT NULL DEFAULT 1, payload mediumtext, result mediumtext, reason text,
  begun_at timestamp(6) NOT NULL DEFAULT current_timestamp(6),
  changed_at timestamp(6) NOT NULL DEFAULT current_timestamp(6),
  PRIMARY KEY (cluster, number, branch)
) ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE /*M! utf8mb4_nopad_bin */ /*!80030 utf8mb4_0900_bin */;
CREATE TABLE IF NOT EXISTS outlast_sagas(
  cluster varchar(24) PRIMARY KEY, floor bigint NOT NULL, open longtext NOT NULL
) ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE /*M! utf8mb4_nopad_bin */ /*!80030 utf8mb4_0900_bin */;

-- Required for TCC reservations.
CREATE TABLE IF NOT EXISTS outlast_reservations(
  cluster varchar(24) NOT NULL, number bigint NOT NULL, branch varchar(64) NOT NULL,
  payload mediumtext NOT NULL, result mediumtext, reserved_at timestamp(6) NOT NULL DEFAULT current_timestamp(6),
  PRIMARY KEY (cluster, number, branch)
) ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE /*M! utf8mb4_nopad_bin */ /*!80030 utf8mb4_0900_bin */;

-- Required for events.
CREATE TABLE IF NOT EXISTS outlast_outbox(
  n bigint AUTO_INCREMENT PRIMARY KEY,
  id char(36) NOT NULL DEFAULT (uuid()) CHECK (length(id) >= 32 AND id NOT REGEXP '[^0-9A-Fa-f-]'),
  topic varchar(64) NOT NULL CHECK (topic REGEXP '^[a-z]([A-Za-z0-9._-]*[A-Za-z0-9])?$' AND topic NOT REGEXP '[^!-~]'),
  `key` varchar(128) NOT NULL CHECK (length(`key`) > 0 AND `key` NOT REGEXP '[^ -~]'),
  data mediumtext NOT NULL CHECK (json_valid(data) AND json_type(data) = 'OBJECT' AND length(data) <= 60000
    AND instr(data, '"$result"') = 0),
  at timestamp(6) NOT NULL DEFAULT current_timestamp(6), due timestamp(6) NOT NULL DEFAULT (from_unixtime(1)),
  KEY (topic, due, n), KEY (`key`)
) ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE /*M! utf8mb4_nopad_bin */ /*!80030 utf8mb4_0900_bin */;
CREATE TABLE IF NOT EXISTS outlast_delivery(
  listener varchar(64) NOT NULL, n bigint NOT NULL, id char(36) NOT NULL, topic varchar(64) NOT NULL,
  `key` varchar(128) NOT NULL, data mediumtext NOT NULL, at timestamp(6) NOT NULL,
  PRIMARY KEY (listener, n), UNIQUE KEY (id, listener), KEY (`key`)
) ENGINE=InnoDB DEFAULT CHARACTER SET utf8mb4 COLLATE /*M! utf8mb4_nopad_bin */ /*!80030 utf8mb4_0900_bin */;
